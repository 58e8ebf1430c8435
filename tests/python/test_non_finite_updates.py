"""One client's NaN does not end a federated run, but a run in which all clients diverge fails."""

import numpy as np
import pytest
import site_script
from studies import SCRIPT, assert_identical, finish, reserve_address, write_csv

pytestmark = pytest.mark.ci
MODES = ["fedbuff", pytest.param("fedasync", marks=pytest.mark.slow)]


def join(workspace, flags, *workloads):
    """Starts two nodes without a shared directory."""
    workspace.run("windlass", *"identities --out ids --servers 1 --workers 2".split())
    flags += f" --servers 1 --workers 2 --coordinator {reserve_address(workspace)} --identity ids"
    return [
        workspace.start(
            "windlass", "join", f"node{rank}", *flags.split(), *workload, env={"WINDLASS_RANK": str(rank)}
        )
        for rank, workload in enumerate(workloads)
    ]


def script(site, flags):
    return ["--", *SCRIPT, site, *flags.split()]


@pytest.mark.parametrize("mode", MODES)
def test_the_model_is_that_of_the_healthy_script_even_if_that_finishes_first(workspace, mode):
    flags = f"--mode {mode} --lr 1" + " --buffer 1" * (mode == "fedbuff")
    nodes = join(workspace, flags, script(0, "--epochs 3"), script(1, "--epochs 5 --scale nan --sleep 0.1"))
    finish(*nodes)
    assert [event["client"] for event in workspace.events("rejection", "node0")] == [1] * 5
    assert "update was rejected" in nodes[0].output and "contains NaN" in nodes[1].output
    np.testing.assert_allclose(workspace.model("node0")["w"], site_script.oracle([[0]] * 3)[-1][0], atol=1e-6)


def test_a_round_that_needs_every_update_is_skipped(workspace):
    faulty = script(1, "--epochs 3 --scale nan --scaled 2")
    finish(*join(workspace, "--mode fedavg", script(0, "--epochs 3"), faulty))
    assert_identical(map(workspace.model("node0").get, "wb"), site_script.oracle([[0, 1]] * 2)[-1])


@pytest.mark.parametrize("epochs", [2, pytest.param(1000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("mode", [*MODES, pytest.param("fedavg", marks=pytest.mark.slow)])
def test_the_run_fails_if_all_scripts_diverge(workspace, mode, epochs):
    nodes = join(workspace, f"--mode {mode}", *[script(0, f"--epochs {epochs} --scale nan")] * 2)
    assert "training diverged" in nodes[0].finish(7).stderr
    assert workspace.summary("node0")["failure_kind"] == "diverged"


@pytest.mark.parametrize("mode", MODES)
def test_a_built_in_worker_continues_with_its_other_client(workspace, mode):
    def data(site):
        features, labels = site_script.training_data(site)
        return features * (1e30 if site else 1), labels

    write_csv(workspace.path / "data/train.csv", [0, 1], data, [*"abd", "site", "label"])
    write_csv(workspace.path / "data/test.csv", [0], data, [*"abd", "site", "label"])
    command = f"windlass train --mode {mode} --model mlp:3-8-5 --data data --scale none --workers 1"
    command += " --clients 2 --partition column:site --epochs 20"
    assert "update was rejected" in workspace.run(*command.split(), "--run-dir", "run").stderr
    assert {event["client"] for event in workspace.events("rejection")} == {1}
    assert all(np.isfinite(tensor).all() for tensor in workspace.model().values())
    failed = workspace.run(*command.split(), "--local-lr", "1e6", "--local-steps", 50, code=5)
    assert "training diverged" in failed.stderr and "`--local-lr`" in failed.stderr


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["fedavg", "fedbuff", "fedasync"])
def test_train_clients_recovers_from_a_round_of_nan(workspace, mode):
    source = """
        import numpy as np, windlass
        def fit(parameters, config):
            return [parameters[0] + (np.nan if config["round"] == 1 else 1)], 1, {}
        windlass.train_clients(fit, [np.zeros(2)], clients=2, rounds=3)
    """
    workspace.train(source, f"--mode {mode} --workers 2")
    assert len(workspace.events("rejection")) == 2


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["fedavg", "fedbuff"])
def test_a_short_study_does_not_deliver_an_untrained_model(study, mode):
    server = study.start([0], f"--mode {mode} --rounds 2")
    study.site(0, "--epochs 2 --scale nan")
    assert "training diverged" in server.finish(5).stderr
