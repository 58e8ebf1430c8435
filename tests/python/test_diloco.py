"""DiLoCo with `--in-flight 2`, where workers keep training while their updates are in transit."""

import re

import numpy as np
import pytest

# Each worker descends toward its target.
SCRIPT = """
import os, pathlib, threading, time, numpy as np, windlass
rank = windlass.rank()
run = windlass.join({{"w": np.zeros(2)}})
(w,) = run.arrays()
for step in range(1, {steps} + 1):
    (w,) = run.share([w - 0.1 * (w - {targets}[rank])], examples=1)
    {after_step}
print("result", run.finish([w])[0].tobytes().hex())
"""


def test_a_push_does_not_block_and_its_reply_is_mixed_in(workspace):
    # Worker 1 holds back its first push until worker 0 has returned from its own, so a blocking push would
    # deadlock. Waiting for the background thread makes each reply arrive exactly one step after its push.
    after_step = """
    if (rank, step) == (0, 3): pathlib.Path("returned").touch()
    while not os.path.exists("returned") and rank == 1: time.sleep(0.01)
    while sum(not thread.daemon for thread in threading.enumerate()) > 1: time.sleep(0.001)
    """
    flags = "--workers 2 --mode diloco --sync-every 3 --in-flight 2 --push-codec f32 --pull-codec f32"
    targets = [[1, 2], [3, -4]]
    workspace.train(SCRIPT.format(steps=12, targets=targets, after_step=after_step), flags)

    shared, velocity, local = np.zeros(2), 0, np.zeros((2, 2))
    for step in range(1, 13):
        local -= 0.1 * (local - targets)
        if step > 1 and step % 3 == 1:
            local = (local + shared) / 2
        if step % 3 == 0:
            outer_gradient = shared - local.mean(axis=0)
            velocity = 0.9 * velocity + outer_gradient
            shared = shared - 0.7 * (outer_gradient + 0.9 * velocity)
    np.testing.assert_allclose(workspace.model()["w"], shared, atol=1e-5, rtol=0)


@pytest.mark.parametrize("in_flight", [1, 2])
def test_converges_with_the_default_codecs_and_counts_every_step(workspace, in_flight):
    # 603 is not a multiple of 10, so the last steps are sent by finish(). The workers share a target, because
    # otherwise the result would depend on when their replies arrive.
    script = SCRIPT.format(steps=603, targets=[[2, -1]] * 2, after_step="")
    workspace.train(script, f"--workers 2 --mode diloco --sync-every 10 --in-flight {in_flight}")
    assert len({re.search(r"result (\S+)", workspace.log(rank))[1] for rank in range(2)}) == 1
    np.testing.assert_allclose(workspace.model()["w"], [2, -1], atol=0.05)
    assert workspace.summary()["examples"] == 2 * 603
