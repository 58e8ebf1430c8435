"""In async and ssp, workers that take local steps learn as well as in FedAvg."""

import pytest

# Ten steps take a worker most of the way to the minimum, so four whole updates overshoot it.
REGRESSION = """
import numpy as np, windlass
rng = np.random.default_rng(windlass.rank())
run = windlass.join({"w": np.zeros(8, np.float32)})
(w,), velocity = run.arrays(), 0
for step in windlass.steps(200):
    x = rng.normal(size=(16, 8))
    velocity = MOMENTUM * velocity + x.T @ (x @ (w - 1) + rng.normal(size=16)) / 16
    (w,) = run.share([w - 0.2 * (1 - MOMENTUM) * velocity], examples=16)
run.finish()
"""
COUNTER = """
import numpy as np, windlass
run = windlass.join({"w": np.zeros(1, np.float32)})
(w,) = run.arrays()
for step in windlass.steps(12):
    (w,) = run.share([w + 1], examples=1)
run.finish()
"""


@pytest.mark.parametrize("momentum", ["0", pytest.param("0.8", marks=pytest.mark.slow)])
def test_async_ends_as_close_to_the_minimum_as_fedavg(workspace, momentum):
    errors = {}
    for mode in ("fedavg", "async"):
        flags = f"--mode {mode} --workers 4 --sync-every 10 --seed 1 --simulate --step-time const:10ms"
        workspace.train(REGRESSION.replace("MOMENTUM", momentum), flags, run=mode)
        errors[mode] = ((workspace.model(mode)["w"] - 1) ** 2).mean()
    assert errors["async"] < 2 * errors["fedavg"] < 0.01


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--mode async --sync-every 5", 12),
        ("--mode ssp --sync-every 5", 12),
        ("--mode async --sync-every 60s", 12),
        ("--mode async --sync-every 5 --in-flight 2", 12),
        ("--mode async --sync-every 5 --lr 0.5", 6),
        ("--mode async --sync-every 5 --staleness-scaling none", 24),
        # Another outer optimizer gets the updates at their full size.
        ("--mode async --sync-every 5 --optimizer momentum:mu=0 --lr 1", 24),
    ],
)
def test_the_servers_average_the_updates_unless_a_flag_says_otherwise(workspace, flags, expected):
    workspace.train(COUNTER, f"--workers 2 {flags}")
    assert workspace.model()["w"].item() == expected
