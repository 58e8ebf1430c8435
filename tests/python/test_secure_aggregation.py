"""Under secure aggregation, a study trains as usual, but its server learns only sums."""

import json
import os
import re
import shutil
import signal
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import site_script
from stepped_server import SteppedServer, writable_memory
from studies import Study, finish, serve_built_in
from workspace import requires

SECURE = "--secure-aggregation"
STEPS = ["collecting keys", "collecting shares", "collecting masked updates", "unmasking", "unmasked"]
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


def start_stepped(study, sites, flags):
    server = SteppedServer(study, f"{study.describe()} {SECURE} --sites {sites} {flags}")
    server.run_to("serving")
    study.invite(*(f"s{site}" for site in range(sites)))
    return server


def assert_is_fedavg(study, cohorts):
    assert study.cohorts() == cohorts
    for found, expected in zip(study.model(), site_script.oracle(cohorts)[-1], strict=True):
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-6)


def released(study):
    """The round and the sites of each sum."""
    lines = map(json.loads, (study.path / "decisions.jsonl").read_text().splitlines())
    return [(line["round"], line["sum"]["sites"]) for line in lines if line["decision"] == "released"]


def reported_norms(study):
    """The norms that the server has kept for `--norm-max`."""
    manifest = max((study.path / "checkpoints").glob("*/manifest"))
    norms = json.loads(re.search(r"recent_norms\W*?(\[[^]]*])", manifest.read_text())[1])
    assert norms
    return norms


def exposed_sites(study, sites, log):
    """The sites whose first update is in the server's memory, files or log, as floats, integers or text."""
    updates = [site_script.mean_update(site_script.initial(), site) for site in range(sites)]
    total, patterns = sum(count for _, count in updates), {}
    for site, ((weights, _), count) in enumerate(updates):
        part = weights.ravel()[100:104]
        integers = np.rint(part.astype(float) * count / total * 2**32).astype(np.int64)
        patterns |= dict.fromkeys([part.tobytes(), integers.tobytes(), str(part[0]).encode()], site)
    files = [file.read_bytes() for file in study.path.rglob("*") if file.is_file()]
    places = [*writable_memory(study.server), *files, log.encode()]
    return {site for pattern, site in patterns.items() if any(pattern in place for place in places)}


def kill_script(site, how=signal.SIGKILL):
    for children in Path(f"/proc/{site.pid}/task").glob("*/children"):
        for child in children.read_text().split():
            os.kill(int(child), how)


@on_linux
@pytest.mark.ci
def test_the_server_never_has_an_update(study):
    server = start_stepped(study, 3, "--rounds 1 --shards-per-server 2")
    for site, flags in enumerate([f"{SECURE} --via tcp", SECURE, ""]):
        study.site(site, flags=flags)
    server.run_to("unmasking")
    # The study cannot continue, because on a busy machine its connections time out during the search.
    assert exposed_sites(study, 3, server.log) == set()


@pytest.mark.ci
def test_the_model_is_that_of_fedavg(study):
    server = study.start(range(4), f"{SECURE} --rounds 5 --shards-per-server 2")
    study.invite("s4")
    sites = [
        study.site(0, "--hold 0", f"{SECURE} --via tcp"),
        study.site(1, "--scale 1e4 --scaled 1", SECURE),
        study.site(2, "--scale nan --scaled 2 --scaled 3"),
        study.site(3, "--scale 1e12 --scaled 3"),
        study.site(4, flags=f"{SECURE} --validate-only"),
    ]
    server.until(lambda: "s4: joined" in server.output)
    study.release(0)
    finish(*sites, server)
    # Without secure aggregation, NaN would lower the quorum of the fourth round to two.
    assert_is_fedavg(study, [[0, 1, 2, 3], [0, 2, 3], [0, 1, 3], [], [0, 1, 2, 3]])
    assert all(np.log2(norm).is_integer() for norm in reported_norms(study))


@on_linux
def test_a_plain_study_exposes_updates_and_a_site_can_refuse_it(study):
    server = study.start([0, 1], "--rounds 1")
    assert "requires secure aggregation" in study.site(0, flags=SECURE).finish(2).stderr
    waiting = study.site(0, flags=f"{SECURE} --all-runs")
    waiting.until(lambda: "waiting for the next run" in waiting.output)
    waiting.stop()
    study.site(0)
    study.site(1, "--hold 0")
    study.wait_until_held(0, 1)
    server.until(lambda: exposed_sites(study, 2, server.output) == {0})


@pytest.mark.ci
def test_sites_refuse_a_server_that_returns_without_secure_aggregation(study):
    server = study.start([0, 1, 2], f"{SECURE} --rounds 1")
    sites = [study.site(site, "--hold 0", SECURE) for site in range(3)]
    study.wait_until_held(0, 0, 1, 2)
    server.kill()
    server.wait()
    plan = study.path / "plan.toml"
    plan.write_text(plan.read_text().replace("secure = true", ""))
    shutil.rmtree(study.path / "checkpoints")
    (study.path / "events.jsonl").unlink()
    # The run keeps its ID, but forgets that it had initial weights.
    decisions = study.path / "decisions.jsonl"
    decisions.write_text(decisions.read_text().replace('"given":true', '"given":false'))
    study.serve(is_new=False)
    if sys.platform == "linux":
        # This script joins as a new process, while the others rejoin.
        kill_script(sites[0])
    study.release(0)
    for site in sites:
        assert "requires secure aggregation" in site.finish(None).stderr
    assert study.cohorts() == []


@on_linux
@pytest.mark.ci
def test_no_round_is_summed_twice_when_the_server_is_killed_at_each_step(study):
    server = start_stepped(study, 3, "--rounds 3")
    sites = [study.site(site, flags=SECURE) for site in range(3)]
    for step in STEPS:
        server.run_to(step)
        server.kill()
        server = SteppedServer(study)
    server.finish()
    finish(*sites)
    assert released(study) == [(round, [0, 1, 2]) for round in range(3)]
    assert_is_fedavg(study, [[], [], [0, 1, 2]])


@on_linux
@pytest.mark.slow
def test_updates_of_one_model_are_summed_only_with_the_same_sites_and_weights(study):
    """These sites are deterministic, so two different sums would reveal an update."""
    server = start_stepped(study, 4, "--rounds 2")
    sites = [study.site(site) for site in range(3)]
    diverging = study.site(3, "--scale nan --scaled 1")
    server.run_to("unmasked")
    server.kill()
    server = SteppedServer(study, "--weight-max 70 --rejoin-timeout 10s")
    server.run_to("round 2 is waiting for a valid update from s3,")
    server.resume()
    time.sleep(13)
    assert study.cohorts() == [[]]
    diverging.stop()
    sites.append(study.site(3))
    server.run_to("collecting masked updates")
    kill_script(sites[0])
    server.run_to("round 2 is waiting for a valid update from s0,")
    server.finish()
    finish(*sites)
    assert released(study) == [(0, [0, 1, 2, 3]), (1, [0, 1, 2, 3])]
    assert_is_fedavg(study, [[], [0, 1, 2, 3]])


@on_linux
@pytest.mark.slow
def test_a_sum_with_too_few_answers_is_abandoned_and_repeated_despite_a_larger_quorum(study):
    server = start_stepped(study, 4, "--rounds 3 --quorum 3")
    sites = [study.site(site) for site in range(3)] + [study.site(3, "--scale nan --scaled 0 --hold 1")]
    server.run_to("unmasking")
    kill_script(sites[0])
    server.run_to("round 1/3: no result")
    assert "round 1 is abandoned" in server.log
    server.kill()
    study.release(1)
    SteppedServer(study, "--quorum 4").finish()
    finish(*sites)
    assert released(study) == [(0, [0, 1, 2]), (1, [0, 1, 2]), (2, [0, 1, 2, 3])]
    assert_is_fedavg(study, [[], [0, 1, 2], [0, 1, 2, 3]])


@on_linux
@pytest.mark.slow
def test_a_repeated_sum_needs_as_many_answers_as_the_first(study):
    """The threshold of six sites is four, but that of the four survivors would be three."""
    server = start_stepped(study, 6, "--rounds 3 --quorum 3 --rejoin-timeout 15s")
    sites = [study.site(site, flags="--restarts 0") for site in range(6)]
    server.run_to("collecting masked updates")
    kill_script(sites[4])
    kill_script(sites[5])
    server.run_to("unmasked")
    server.kill()
    server = SteppedServer(study, "--sites 4")
    server.run_to("unmasking")
    kill_script(sites[0])
    server.run_to("round 2/3: ")
    assert released(study) == [(0, [0, 1, 2, 3]), (1, [0, 1, 2, 3])] and "round 2 is abandoned" in server.log


@on_linux
@pytest.mark.ci
def test_sites_do_not_repeat_a_sum_that_the_server_has_forgotten(study):
    server = start_stepped(study, 3, "--rounds 1 --lease 5s")
    for site in range(3):
        study.site(site)
    server.run_to("unmasked")
    server.kill()
    log = study.path / "decisions.jsonl"
    log.write_text(re.sub(r'.*"released".*\n', "", log.read_text()))
    SteppedServer(study).run_to("round 1 is delayed")
    assert released(study) == []


@on_linux
@pytest.mark.slow
def test_a_stalled_site_is_dropped_after_the_lease(study):
    server = start_stepped(study, 4, "--rounds 1 --lease 5s")
    sites = [study.site(site) for site in range(4)]
    server.run_to("collecting masked updates")
    kill_script(sites[3], signal.SIGSTOP)
    try:
        server.run_to("unmasked")
    finally:
        kill_script(sites[3], signal.SIGCONT)
    server.finish()
    finish(*sites[:3])
    assert_is_fedavg(study, [[0, 1, 2]])


@on_linux
@pytest.mark.ci
def test_a_site_can_drop_out_at_each_step(study):
    server = start_stepped(study, 7, "--rounds 4 --quorum 3")
    sites = [study.site(site, flags="--restarts 0") for site in range(7)]
    for step in STEPS[:4]:
        server.run_to(step)
        kill_script(sites.pop())
        server.run_to("unmasked")
    for site in range(3, 7):
        study.workspace.run("windlass", "revoke", "study", f"s{site}")
    server.finish()
    finish(*sites)
    assert_is_fedavg(study, [list(range(count)) for count in (6, 5, 4, 4)])


@on_linux
@pytest.mark.slow
def test_an_attempt_with_too_few_sites_is_repeated_after_a_restart(study):
    server = start_stepped(study, 3, "--rounds 2")
    sites = [study.site(site) for site in range(3)]
    server.run_to("collecting masked updates")
    kill_script(sites[1])
    server.finish()
    finish(*sites)
    assert_is_fedavg(study, [[0, 1, 2]] * 2)


@pytest.mark.parametrize(
    "flags",
    ["--weight-max 90", pytest.param("--client-weighting uniform --lr 0.5", marks=pytest.mark.slow)],
)
def test_built_in_sites_get_the_model_of_a_plain_study(workspace, flags):
    for name, secure in [("plain", []), ("secure", [SECURE])]:
        study = Study(workspace, name)
        server = serve_built_in(study, " ".join(["--sites 3 --clip-norm 0.01", flags, *secure]))
        study.invite(*(f"{name}{site}" for site in range(3)))
        finish(*(study.join(f"{name}{n}", "--data", f"data{n}", *secure) for n in range(3)), server)
    assert len(released(study)) == 3
    for name, expected in workspace.model("plain").items():
        np.testing.assert_allclose(workspace.model("secure")[name], expected, rtol=0, atol=1e-6)


CONSTANT_UPDATES = """
import sys, numpy as np, windlass
count = int(sys.argv[2]) if sys.argv[2:] else 10
run = windlass.join({"w": np.zeros(250_000, "f"), "head": np.zeros(2, "f")}, examples=count, local=["head"])
for _ in windlass.epochs(1):
    run.end_round(run.share([array + float(sys.argv[1]) for array in run.arrays()], examples=count))
run.finish()
"""


def train_script(study, source, flags, arguments):
    script = study.workspace.write(source)
    server = study.serve(f"{study.describe(*script, 0)} {SECURE} --sites 3 {flags}")
    study.invite("s0", "s1", "s2")
    finish(*(study.join(f"s{n}", SECURE, "--", *script, word) for n, word in enumerate(arguments)), server)
    return study.workspace.model("study")


@pytest.mark.ci
def test_large_updates_are_not_clipped_and_take_eight_bytes_per_parameter(study):
    model = train_script(study, CONSTANT_UPDATES, "--rounds 1 --norm-max inf", [40, 50, 60])
    np.testing.assert_array_equal(model["w"], 50)
    np.testing.assert_array_equal(study.workspace.model("s2")["head"], 60)
    assert 8 <= study.workspace.summary("study")["payload_bytes_up"] / (3 * 250_000) < 8.01


@on_linux
@pytest.mark.ci
def test_with_differential_privacy_the_sum_is_clipped_unweighted_and_noisy(study):
    script = study.workspace.write(CONSTANT_UPDATES)
    flags = f"{SECURE} --sites 5 --rounds 1 --dp-clip 500 --dp-noise 0.01"
    server = SteppedServer(study, f"{study.describe(*script, 0)} {flags}")
    server.run_to("serving")
    study.invite(*(f"s{n}" for n in range(5)))
    updates = [(50, 10), (0.5, 70), (0.25, 900), ("nan", 10), (1, 30)]
    sites = [study.join(f"s{n}", "--restarts", 0, "--", *script, *words) for n, words in enumerate(updates)]
    server.run_to("collecting masked updates")
    kill_script(sites.pop())
    server.run_to("unmasked")
    study.workspace.run("windlass", "revoke", "study", "s4")
    server.finish()
    finish(*sites[:3])
    # A zero in place of NaN would count toward the threshold, but hide nothing.
    assert released(study) == [(0, [0, 1, 2])]
    model = study.workspace.model("study")
    assert model["w"].mean() == pytest.approx((1 + 0.5 + 0.25) / 5, abs=0.02)
    assert model["w"].std() == pytest.approx(500 * 0.01 / 5, rel=0.01)


BUFFERS = """
import sys, torch, windlass.torch
model = torch.nn.Sequential(torch.nn.Linear(2, 2).requires_grad_(False), torch.nn.Linear(2, 1))
model.register_buffer("center", torch.tensor([float(sys.argv[1])]))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(torch.ones(10, 2), 5))
for _ in windlass.epochs(3):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
windlass.torch.finish(model)
"""


@requires("torch")
@pytest.mark.slow
@pytest.mark.parametrize("codec", ["f32", "int4"])
def test_buffers_are_averaged_under_masks_and_no_digests_are_sent(study, codec):
    # The server would reject a site that declares constants.
    model = train_script(study, BUFFERS, f"--rounds 3 --pull-codec {codec}", [10, 20, 60])
    assert model["center"] == pytest.approx(30)
    assert study.cohorts() == [[0, 1, 2]] * 3


BYPASS = """
import sys, numpy as np, windlass
from windlass._runtime._launcher import launcher
run = windlass.join({"w": np.zeros(4, "f")}, examples=10)
eval(sys.argv[1], {"client": launcher().client, "w": np.ones(4, "f")})
"""


@pytest.mark.slow
@pytest.mark.parametrize("call", ["publish([w])", "post('w', w.tobytes())", "gather(w.tobytes(), 'w')"])
def test_the_client_refuses_other_ways_to_send_parameters(study, call):
    script = study.workspace.write(BYPASS)
    server = study.serve(f"{study.describe(*script, 0)} {SECURE} --sites 3 --rounds 1")
    study.invite("s0", "s1", "s2")
    for site in [study.join(f"s{n}", "--", *script, f"client.{call}") for n in range(3)]:
        assert "under secure aggregation, a site cannot" in site.finish(None).stderr
    assert "may not send" not in server.output


POOLING = """
import sys, time, numpy as np, windlass
site, rows = map(int, sys.argv[1:])
print("mean", windlass.mean(np.random.default_rng(site).random(400), weight=rows)[0])
time.sleep(600)
"""


@on_linux
@pytest.mark.ci
@pytest.mark.parametrize(("flags", "is_exposed"), [(SECURE, False), ("", True)])
def test_the_server_never_has_the_value_of_a_site_for_a_mean(study, flags, is_exposed):
    server, script = study.start(range(3), f"{flags} --rounds 1"), study.workspace.write(POOLING)
    study.join("s0", "--", *script, 0, 10)
    server.until(lambda: "s0 is at windlass.mean()" in server.output)
    value = np.random.default_rng(0).random(400)[200:202].tobytes()
    assert any(value in place for place in writable_memory(server)) == is_exposed


@pytest.mark.ci
def test_two_sites_with_data_are_too_few_for_a_masked_mean(study):
    server, script = study.start(range(3), f"{SECURE} --rounds 1"), study.workspace.write(POOLING)
    first, *_ = [study.join(f"s{site}", "--", *script, site, rows) for site, rows in enumerate([10, 10, 1])]
    first.until(lambda: f"mean {np.random.default_rng(0).random()}" in first.output)
    server.until(lambda: "[unpooled-mean]" in server.output)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--sites 2 --scale none", "at least 3 updates"),
        ("--sites 3 --scale none --quorum 2", "at least 3 updates"),
        ("--sites 3 --scale none --push-codec f16", "remove `--push-codec`"),
        ("--sites 3 --scale none --aggregate median", "requires `--aggregate mean`"),
        ("--sites 3 --scale none --mode fedbuff", "requires `--mode fedavg`"),
        ("--sites 3 --scale none --norm-max 1.5", "factor of 2"),
        ("--sites 3 --scale none --dp-clip 1e-8 --dp-noise 1", "raise `--dp-clip`"),
    ],
)
def test_what_the_masks_do_not_cover_is_rejected(study, flags, message):
    (study.workspace.path / "sample.csv").write_text("a,b,label\n1,2,x\n2,5,y\n")
    place = f"--address {study.address} --listen {study.address}"
    command = f"windlass serve study {SECURE} {place} --model mlp:2-2 --data sample.csv --rounds 1 {flags}"
    assert message in study.workspace.run(*command.split(), code=2).stderr


@pytest.mark.parametrize("flags", [SECURE, "--dp-clip 1 --dp-noise 1"])
def test_a_custom_rule_is_rejected(study, flags):
    (study.workspace.path / "rule.py").write_text("def skip(round):\n    return None\n")
    place = f"--address {study.address} --listen {study.address}"
    flags += " --sites 3 --rounds 1 --aggregate rule.py:skip"
    command = f"windlass serve study {place} {study.describe()} {flags}"
    assert "requires `--aggregate mean`" in study.workspace.run(*command.split(), code=2).stderr


def test_a_secure_study_stays_secure(study):
    server = serve_built_in(study, f"{SECURE} --sites 3 --scale none")
    assert SECURE in study.workspace.run("windlass", "invite", "study", "north", "--combiner", code=2).stderr
    server.stop()
    assert "at least 3" in study.workspace.run("windlass", "serve", "study", "--quorum", 2, code=2).stderr
    study.serve("--run next", is_new=False)
    assert "secure = true" in (study.path / "runs/next/plan.toml").read_text()
