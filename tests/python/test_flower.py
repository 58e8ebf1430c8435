"""Flower apps under `windlass flower` give what Flower's own strategies give over an in-process grid."""

import contextlib
import copy
import importlib
import json
import os
import runpy
import signal
import sys

import numpy as np
import pytest
from watching import children, is_running
from workspace import requires, until

import windlass

pytestmark = pytest.mark.ci

needs_flower = requires("flwr")
CLIENTS = 4

PROJECT = """
[tool.flwr.app.components]
serverapp = "app:server"
clientapp = "app:client"

[tool.flwr.app.config]
strategy = "FedAvg()"
rounds = 4
client.scale = 1.0
# The rounds in which clients raise an exception, as "ROUND:CLIENT ...".
failures = ""
"""

# Each client moves the weights toward its own target. What it returns depends on its state, which both
# training and evaluation change, and on the strategy's config.
APP = """
import json, os, pathlib, signal, time
import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import *

client, server = ClientApp(), ServerApp()

def log(name, *words):
    with open(name, "a") as file:
        print(*words, file=file)

def fault(*place):
    "Once, at the place that FAULT names: kills this process, or waits while the test does something."
    action, _, where = os.environ.get("FAULT", "").partition(" ")
    if where == " ".join(map(str, place)) and not os.path.exists("faulted"):
        pathlib.Path("faulted").touch()
        if action == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        while not os.path.exists("continue"):
            time.sleep(0.02)

def receive(message, context, phase):
    c, config = context.node_config["partition-id"], message.content["config"]
    assert context.node_config["num-partitions"] == 4
    fault(phase, config["server-round"], c)
    log(phase + ".log", config["server-round"], c)
    state = context.state.setdefault("counts", MetricRecord({"train": 0, "evaluate": 0}))
    state[phase] += 1
    if f"{config['server-round']}:{c}" in context.run_config["failures"].split():
        raise OSError("no data today")
    return c, config, state, message.content["arrays"]

@client.train()
def train(message, context):
    c, config, counts, arrays = receive(message, context, "train")
    w, batches = arrays["w"].numpy(), arrays["batches"].numpy()
    previous = context.state["previous"]["w"].numpy() if "previous" in context.state else 0
    target = np.sin(np.arange(6.0).reshape(2, 3) + c) * context.run_config["client.scale"]
    step = config["lr"] * (target - w) / (1 + config.get("proximal-mu", 0))
    w = (w + step + 0.1 * previous + 0.01 * counts["train"] + 0.02 * counts["evaluate"]).astype(np.float32)
    context.state["previous"] = ArrayRecord({"w": Array(np.asarray(step))})
    # Clients must not see each other's changes to the message.
    config["lr"] = 0.0
    arrays = ArrayRecord({"w": Array(w), "batches": Array(np.asarray(batches + c + 1))})
    metrics = MetricRecord({"num-examples": 10 + 3 * c, "loss": float(np.square(target - w).mean())})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

@client.evaluate()
def evaluate(message, context):
    c, config, counts, arrays = receive(message, context, "evaluate")
    loss = float(arrays["w"].numpy().sum() + c + counts["train"])
    metrics = MetricRecord({"num-examples": c + 1, "loss": loss, "pair": [float(c), config["offset"]]})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)

class Adaptive(FedProx):
    "Selects its own clients, sends each a different config, and adapts to their evaluations."
    factor = 1.0

    def configure_train(self, server_round, arrays, config, grid):
        config["lr"] *= 0.9
        messages = super().configure_train(server_round, arrays, config, grid)
        for message in sorted(messages, key=lambda m: m.metadata.dst_node_id):
            node = message.metadata.dst_node_id
            if (node + server_round) % 3:
                own = ConfigRecord({**config, "lr": config["lr"] * self.factor / node})
                yield Message(RecordDict({"arrays": arrays, "config": own}), node, "train")

    def aggregate_evaluate(self, server_round, replies):
        metrics = super().aggregate_evaluate(server_round, replies)
        self.factor = 1 + np.tanh(metrics["loss"] / 10).item()
        return metrics

def central(server_round, arrays):
    fault("central", server_round)
    log("central.log", server_round)
    return MetricRecord({"accuracy": server_round / 10, "sum": float(arrays["w"].numpy().sum())})

@server.main()
def main(grid, context):
    log("server.log", "started")
    initial = ArrayRecord({"w": Array(np.zeros((2, 3), np.float32)), "batches": Array(np.array(0))})
    strategy = eval(context.run_config["strategy"])
    result = strategy.start(
        grid, initial, context.run_config["rounds"], train_config=ConfigRecord({"lr": 0.5}),
        evaluate_config=ConfigRecord({"offset": 2.0}), evaluate_fn=central,
    )
    found = {name: array.numpy().tolist() for name, array in result.arrays.items()}
    for history in "train_metrics_clientapp", "evaluate_metrics_clientapp", "evaluate_metrics_serverapp":
        for server_round, metrics in getattr(result, history).items():
            found |= {f"{history} {server_round} {name}": value for name, value in metrics.items()}
    log("result.json", json.dumps(found))
"""


class OracleGrid:
    """Like Flower's simulation, this copies messages, and discards the state of a client that raises."""

    def __init__(self, client_app, run_config):
        from flwr.app import Context, RecordDict

        self.client_app = client_app
        self.contexts = {
            c + 1: Context(1, c + 1, {"partition-id": c, "num-partitions": CLIENTS}, RecordDict(), run_config)
            for c in range(CLIENTS)
        }

    def get_node_ids(self):
        return list(self.contexts)

    def send_and_receive(self, messages, timeout):
        from flwr.app import Error, Message

        replies = []
        for message in map(copy.deepcopy, list(messages)):
            context = copy.deepcopy(self.contexts[message.metadata.dst_node_id])
            try:
                replies.append(self.client_app(message, context))
                self.contexts[context.node_id] = context
            except OSError as error:
                replies.append(Message(Error(2, str(error)), reply_to=message))
        return replies


def oracle(workspace, app=APP, **settings):
    """Returns the app's result with Flower's own strategy."""
    from flwr.app import Context, RecordDict

    with contextlib.suppress(ImportError):
        identity = importlib.import_module("flwr.supercore.task_identity").TaskIdentity
        identity.task_id = identity.run_id = identity.node_id = 1
    config = {"strategy": "FedAvg()", "rounds": 4, "client.scale": 1.0, "failures": ""} | settings
    (workspace.path / "oracle").mkdir()
    workspace.write(app, "oracle/app.py")
    with contextlib.chdir(workspace.path / "oracle"):
        module = runpy.run_path("app.py")
        module["server"](OracleGrid(module["client"], config), Context(1, 0, {}, RecordDict(), config))
    return workspace.json("oracle/result.json")


def start(workspace, flags="", *, app=APP, fault="", launcher=("windlass", "flower"), **settings):
    (workspace.path / "app").mkdir(exist_ok=True)
    workspace.write(PROJECT, "app/pyproject.toml")
    workspace.write(app, "app/app.py")
    overrides = " ".join(f"{name}={json.dumps(value)}" for name, value in settings.items())
    if launcher[0] == "windlass" and "--resume" not in flags:
        flags += " --run-dir run" + " --workers 2" * ("--workers" not in flags)
    if fault.startswith("kill"):
        # The app appends to the logs that the tests read.
        flags += "" if "--restarts" in flags else " --restarts 2"
    arguments = "app", "--clients", CLIENTS, "--run-config", overrides, *flags.split()
    return workspace.start(*launcher, *arguments, env={"FAULT": fault})


def assert_matches_flower(workspace, app=APP, **settings):
    found, expected = workspace.json("result.json"), oracle(workspace, app, **settings)
    assert found.keys() == expected.keys()
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], rtol=1e-6, atol=1e-5, err_msg=name)
    return expected


def lines(workspace, name):
    return (workspace.path / name).read_text().splitlines()


def replaced(old, new):
    assert APP.count(old) == 1
    return APP.replace(old, new)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@needs_flower
def test_fedavg_with_state_dropouts_and_histories(workspace):
    # No client succeeds in round 3.
    settings = {"failures": "1:0 2:3 3:0 3:1 3:2 3:3", "client.scale": 0.5}
    done = start(workspace, "--servers 2", **settings).finish()
    expected = assert_matches_flower(workspace, **settings)
    assert "client 3 failed to train, and drops out of the round: OSError: no data today" in done.stderr
    np.testing.assert_allclose(workspace.model()["parameter0"], expected["w"], atol=1e-5)
    assert workspace.summary()["test_accuracy"] == pytest.approx(0.4)
    # Everything is called as often as under Flower.
    for log in "server.log", "central.log", "train.log", "evaluate.log":
        assert sorted(lines(workspace, log)) == sorted(lines(workspace, f"oracle/{log}"))


@pytest.mark.first(1)
@needs_flower
@pytest.mark.parametrize(
    ("strategy", "flags"),
    [
        ("Adaptive(proximal_mu=0.3)", "--workers 3"),
        ("FedAvgM(server_learning_rate=0.7, server_momentum=0.6)", "--workers 1"),
        ("FedAdagrad(eta=0.2, tau=0.05)", "--workers 1"),
        slow("FedProx(proximal_mu=0.3)", ""),
        slow("FedAvgM()", ""),
        slow("FedAvgM(server_learning_rate=0.5)", "--workers 4"),
        slow("FedAvg(fraction_evaluate=0)", "--membership elastic"),
        slow("FedAvg(fraction_train=0.5)", "--fraction 1"),
    ],
)
def test_strategies_match_flower(workspace, strategy, flags):
    start(workspace, flags, strategy=strategy, failures="2:0").finish()
    assert_matches_flower(workspace, strategy=strategy.replace("fraction_train=0.5", ""), failures="2:0")


@needs_flower
def test_float16_arrays_are_sent_in_two_bytes(workspace):
    app = APP.replace("np.float32", "np.float16").replace("(2, 3)", "(2000, 3)").replace("6.0", "6000.0")
    start(workspace, app=app).finish()
    np.testing.assert_allclose(workspace.json("result.json")["w"], oracle(workspace, app)["w"], atol=4e-3)
    assert workspace.summary()["payload_bytes_up"] == (2 * 6000 + 4) * CLIENTS * 4


@needs_flower
@pytest.mark.parametrize("strategy", ["FedAdam(eta=0.2, tau=0.05)", "FedYogi()", slow("FedAdam()")])
def test_adaptive_strategies_match_flower(workspace, strategy):
    # The bias correction also holds if the first client, or every client, fails.
    settings = {"strategy": strategy, "failures": "2:0 3:0 3:1 3:2 3:3"}
    start(workspace, **settings).finish()
    assert_matches_flower(workspace, **settings)


@needs_flower
@pytest.mark.parametrize(
    ("strategy", "flags", "cohort"),
    [("FedAvg(0.3, 0.5, min_train_nodes=1)", "--workers 3", 1), slow("FedAvg(1, 0.5)", "--cohort 3", 3)],
)
def test_a_fraction_of_the_clients_takes_part(workspace, strategy, flags, cohort):
    app = replaced("evaluate_fn=central", "evaluate_fn=None")
    start(workspace, flags, app=app, strategy=strategy, rounds=6).finish()
    for log, count in ("train.log", cohort), ("evaluate.log", 2):
        rounds = sorted(int(line.split()[0]) for line in lines(workspace, log))
        assert rounds == sorted(list(range(1, 7)) * count)
    loss = workspace.json("result.json")["evaluate_metrics_clientapp 6 loss"]
    assert workspace.summary()["test_loss"] == pytest.approx(loss)


@needs_flower
@pytest.mark.parametrize(
    "place",
    [
        "train 3 2",
        slow("train 3 3"),
        slow("evaluate 2 1"),
        slow("evaluate 4 0"),
        slow("central 2"),
        slow("central 4"),
    ],
)
def test_a_killed_worker_changes_nothing(workspace, place):
    # Rank 0 has the even clients, and has trained client 0 when it is killed in client 2.
    strategy = "Adaptive()" if place != "train 3 2" else "FedAdam()"
    start(workspace, strategy=strategy, fault=f"kill {place}").finish()
    assert sum(workspace.summary()["restarts"]) == 1
    assert_matches_flower(workspace, strategy=strategy)


def wait_in_round_5(workspace, strategy, flags):
    process = start(workspace, flags, strategy=strategy, rounds=6, fault="wait train 5 1")
    process.until((workspace.path / "faulted").exists)
    return process


@pytest.mark.slow
@needs_flower
@pytest.mark.parametrize(
    ("stop", "every"),
    [(signal.SIGKILL, "3steps"), slow(signal.SIGTERM, "1steps"), slow(signal.SIGKILL, "never")],
)
def test_a_resumed_run_repeats_rounds_with_the_state_of_that_time(workspace, stop, every):
    process = wait_in_round_5(workspace, "Adaptive()", f"--checkpoint-every {every}")
    if every != "never":
        process.until(lambda: workspace.events("checkpoint"))
    servers = children(process, "--plan")
    process.send_signal(stop)
    process.finish(code=None)
    # The servers of a killed launcher take a moment to exit, and the run cannot be resumed until then.
    until(lambda: not any(map(is_running, servers)))
    done = start(workspace, "--resume run --workers 3", strategy="Adaptive()", rounds=6).finish()
    assert "differ" not in done.stderr
    assert_matches_flower(workspace, strategy="Adaptive()", rounds=6)
    assert lines(workspace, "central.log") == list("0123456")
    assert lines(workspace, "train.log").count("1 0") == (2 if every == "never" else 1)


@needs_flower
@pytest.mark.slow
def test_a_resumed_run_reports_lost_client_state(workspace):
    process = wait_in_round_5(workspace, "FedAvg()", "--checkpoint-every 3steps")
    process.until(lambda: workspace.events("checkpoint"))
    process.terminate()
    process.finish(code=None)
    (workspace.path / "run/flower").rename(workspace.path / "elsewhere")
    assert "client state are lost" in start(workspace, "--resume run", rounds=6).finish().stderr


@pytest.mark.slow
@needs_flower
@pytest.mark.parametrize("server", [slow(0), 1])
def test_a_rollback_changes_nothing(workspace, server):
    process = wait_in_round_5(workspace, "Adaptive()", "--servers 2 --checkpoint-every 3steps")
    process.until(lambda: workspace.events("checkpoint"))
    os.kill(children(process, f"server-{server}.pem")[0], signal.SIGKILL)
    (workspace.path / "continue").touch()
    process.finish()
    assert workspace.events("restored")
    assert_matches_flower(workspace, strategy="Adaptive()", rounds=6)


@needs_flower
@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 1])
def test_a_worker_that_does_not_return_is_reported(workspace, rank):
    process = start(workspace, "--restarts 0 --rejoin-timeout 1", fault=f"kill train 2 {rank}")
    message = (
        "round 2 closed without 2 clients" if rank else "worker 0 runs the ServerApp, and did not rejoin"
    )
    assert message in process.finish(code=0 if rank else 5).stderr


@needs_flower
@pytest.mark.slow
def test_the_result_is_returned_at_the_target(workspace):
    start(workspace, "--target 0.2", rounds=10000).finish()
    assert_matches_flower(workspace, rounds=workspace.summary()["rounds"])


@needs_flower
@pytest.mark.slow
@pytest.mark.parametrize("flags", ["--pull-codec int8", "--round-deadline 20s", "--cohort 2 --ask 3"])
def test_every_round_is_evaluated_with_other_flags(workspace, flags):
    start(workspace, flags).finish()
    assert lines(workspace, "central.log") == list("01234")
    assert [e["accuracy"] for e in workspace.summary()["evaluations"]] == pytest.approx(
        [0, 0.1, 0.2, 0.3, 0.4]
    )


@needs_flower
@pytest.mark.parametrize("mode", ["fedbuff", slow("fedasync")])
def test_asynchronous_modes(workspace, mode):
    start(workspace, f"--mode {mode} --workers 1", strategy="FedProx(proximal_mu=0.1)").finish()
    assert sorted(lines(workspace, "train.log")) == [f"{r} {c}" for r in range(1, 5) for c in range(CLIENTS)]
    np.testing.assert_allclose(workspace.json("result.json")["w"], workspace.model()["parameter0"])


@needs_flower
def test_without_the_launcher_any_strategy_runs(workspace):
    settings = {"strategy": "FedMedian( )", "failures": "2:1 3:1"}
    start(workspace, launcher=(sys.executable, "-m", "windlass.flower"), **settings).finish()
    assert_matches_flower(workspace, **settings)


@pytest.mark.slow
@needs_flower
@pytest.mark.parametrize("strategy", ["FedAvg()", slow("FedMedian()")])
def test_a_client_with_nan_drops_out_and_retains_its_previous_state(workspace, strategy):
    app = replaced('config["lr"] = 0.0', 'w *= np.nan if (c, config["server-round"]) == (1, 2) else 1')
    assert "client 1 contains NaN" in start(workspace, app=app, strategy=strategy).finish().stderr
    assert [(event["client"], event["step"]) for event in workspace.events("rejection")] == [(1, 1)]
    failing = replaced('    if f"{config', "    if phase == 'train' and f\"{config")
    assert_matches_flower(workspace, failing, strategy=strategy, failures="2:1")


@needs_flower
@pytest.mark.parametrize("rounds", [9, slow(2)])
def test_divergence_of_all_clients_fails_the_run(workspace, rounds):
    app = replaced('config["lr"] = 0.0', 'w *= np.nan if config["server-round"] > 1 else 1')
    assert (
        "training diverged" in start(workspace, "--workers 1", app=app, rounds=rounds).finish(code=5).stderr
    )
    assert workspace.summary()["failure_kind"] == "diverged"


# The replies have a second ArrayRecord. The strategy's state follows from that, and changes its messages.
CUSTOM_APP = (
    replaced(
        '{"arrays": arrays, "metrics"', '{"arrays": arrays, "step": context.state["previous"], "metrics"'
    )
    + """
class Custom(Adaptive):
    def configure_train(self, server_round, arrays, config, grid):
        if server_round > 1:
            config["lr"] += 0.01 * float(self.velocity.sum())
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        fault("aggregate", server_round)
        log("aggregate.log", server_round, len(replies))
        for reply in replies:
            if reply.has_content():
                self.velocity = 0.5 * getattr(self, "velocity", 0) + reply.content.pop("step")["w"].numpy()
        arrays, metrics = super().aggregate_train(server_round, replies)
        if arrays is None or server_round == 2:
            return None, MetricRecord({"skipped": len(replies)})
        arrays["w"] = Array((arrays["w"].numpy() + 0.1 * self.velocity).astype(np.float32))
        return arrays, metrics
"""
)
# In round 3, all selected clients fail.
CUSTOM = {"app": CUSTOM_APP, "strategy": "Custom()", "rounds": 6, "failures": "1:0 3:0 3:1 3:3"}


@pytest.mark.slow
@needs_flower
@pytest.mark.parametrize(
    "place", ["aggregate 5", *map(slow, ["train 4 2", "train 4 3", "central 4", "central 6"])]
)
def test_a_custom_aggregation_matches_flower_despite_a_killed_worker(workspace, place):
    done = start(workspace, fault=f"kill {place}", **CUSTOM).finish()
    assert sum(workspace.summary()["restarts"]) == 1 and "differ" not in done.stderr
    assert_matches_flower(workspace, **CUSTOM)
    assert lines(workspace, "aggregate.log") == lines(workspace, "oracle/aggregate.log")


@pytest.mark.slow
@needs_flower
@pytest.mark.parametrize("resumes", [False, slow(True)])
def test_a_custom_aggregation_matches_flower_after_a_rollback(workspace, resumes):
    process = start(workspace, "--checkpoint-every 3steps", fault="wait aggregate 5", **CUSTOM)
    process.until(lambda: (workspace.path / "faulted").exists() and workspace.events("checkpoint"))
    if resumes:
        process.terminate()
        process.finish(code=None)
        process = start(workspace, "--resume run --workers 3", **CUSTOM)
    else:
        os.kill(children(process, "server-0.pem")[0], signal.SIGKILL)
        (workspace.path / "continue").touch()
    process.finish()
    assert workspace.events("restored")
    assert_matches_flower(workspace, **CUSTOM)


@needs_flower
@pytest.mark.slow
def test_a_custom_aggregation_gets_only_the_cohort(workspace):
    app = CUSTOM_APP.replace("(node + server_round) % 3", "True")
    start(workspace, "--cohort 2 --ask 4", app=app, strategy="Custom()").finish()
    assert lines(workspace, "aggregate.log") == ["1 2", "2 2", "3 2", "4 2"]


@needs_flower
@pytest.mark.slow
def test_the_servers_stop_waiting_for_a_lost_strategy(workspace):
    process = start(workspace, "--restarts 0 --rejoin-timeout 1", fault="kill aggregate 2", **CUSTOM)
    assert "worker 0 runs the ServerApp, and did not rejoin" in process.finish(code=5).stderr


# Several of Flower's strategies support neither integers nor scalars.
FLOAT_APP = replaced("np.array(0)", "np.ones(1, np.float32)").replace('"loss": float', '"train_loss": float')


@needs_flower
@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [
        "FedTrimmedAvg(beta=0.3)",
        "MultiKrum(num_nodes_to_select=2)",
        "QFedAvg(client_learning_rate=0.3)",
        "DifferentialPrivacyServerSideFixedClipping(FedAdam(), 0.0, 0.5, 4)",
    ],
)
def test_flowers_other_strategies_match_despite_a_restart(workspace, strategy):
    start(workspace, app=FLOAT_APP, strategy=strategy, fault="kill central 2").finish()
    assert_matches_flower(workspace, FLOAT_APP, strategy=strategy)


@needs_flower
@pytest.mark.slow
def test_a_strategys_noise_does_not_follow_from_the_seed(workspace):
    strategy = "DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1.0, 0.5, 4)"
    for name in "first", "second":
        start(workspace, "--workers 1", app=FLOAT_APP, strategy=strategy, rounds=1).finish()
        (workspace.path / "run").rename(workspace.path / name)
    assert len(set(lines(workspace, "result.json"))) == 2


@needs_flower
@pytest.mark.slow
def test_a_run_resumes_once_the_replies_that_failed_its_aggregation_are_fixed(workspace):
    broken = CUSTOM_APP.replace('"step": context', '"step" * (config["server-round"] < 4): context')
    assert "KeyError" in start(workspace, **CUSTOM | {"app": broken}).finish(code=5).stderr
    start(workspace, "--resume run", **CUSTOM).finish()
    assert_matches_flower(workspace, **CUSTOM)


@needs_flower
@pytest.mark.parametrize(
    "flags",
    ["--dp-clip 1 --dp-noise 1", *map(slow, ["--push-codec int8", "--aggregate median", "--mode fedbuff"])],
)
def test_flags_that_a_custom_aggregation_would_bypass_are_rejected(workspace, flags):
    done = start(workspace, f"--workers 1 {flags}", strategy="Krum()").finish(code=None)
    assert done.returncode and "Krum" in done.stderr and flags.split()[0] in done.stderr
    assert not (workspace.path / "train.log").exists()


@needs_flower
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            'config["lr"] = 0.0',
            "1 / 0",
            "every client failed in every round, the first with ZeroDivisionError",
        ),
        slow("    found = {name", "    grid.push_messages([])\n    found = {name", "sends messages itself"),
        slow('"w": Array(w)', '"w": Array(w.T)', "has the shape (3, 2), but the initial array has (2, 3)"),
        slow('config["lr"] = 0.0', "batches = batches + 2**25", "has integers beyond 16777216"),
        slow('"batches": Array(np.asarray(batches + c + 1))', "", "different keys, such as `batches`"),
        slow("10 + 3 * c", "0.5", "`num-examples` of client 0 in round 1 is 0.5"),
        slow('log("central.log", server_round)', "1 / (2 - server_round)", "ZeroDivisionError"),
        slow(
            "    found = {name", "    FedAvg().start(grid, initial)\n    found = {name", "a second strategy"
        ),
    ],
    ids=lambda text: "".join(filter(str.isalnum, text))[:12],
)
def test_what_cannot_work_is_rejected(workspace, old, new, message):
    assert message in start(workspace, "--workers 1", app=replaced(old, new)).finish(code=5).stderr


@needs_flower
def test_a_directory_without_an_app_is_rejected(workspace):
    done = workspace.run("windlass", "flower", ".", "--workers", 1, code=5)
    assert "is not a Flower app\nhint: " in done.stderr


@needs_flower
def test_the_servers_replace_only_flowers_own_aggregation():
    from flwr.serverapp import strategy

    from windlass.flower._strategy import has_custom_aggregation

    class Custom(strategy.FedAvg):
        def aggregate_train(self, server_round, replies):
            return super().aggregate_train(server_round, replies)

    class Mixed(strategy.FedAdam, Custom):
        pass

    patched, warm = strategy.FedAvg(), strategy.FedAdam()
    patched.aggregate_train, warm.m_t = print, {"w": np.ones(1)}
    private = strategy.DifferentialPrivacyServerSideFixedClipping(strategy.FedAvg(), 1.0, 1.0, 2)
    assert all(map(has_custom_aggregation, [Custom(), Mixed(), patched, warm, private]))
    assert not has_custom_aggregation(type("Subclass", (strategy.FedYogi,), {})())


@needs_flower
def test_the_run_config_is_parsed_as_in_flower(tmp_path):
    from windlass.flower._app import _run_config

    defaults = {"title": "none", "model": {"depth": 1}, "fast": False}
    expected = {"title": "first try", "model.depth": 3, "fast": False}
    assert _run_config(defaults, "title='first try'  model.depth=3") == expected
    (tmp_path / "settings.toml").write_text('title = "first try"\n[model]\ndepth = 3')
    assert _run_config(defaults, str(tmp_path / "settings.toml")) == expected
    for text, message in ("depth=2", "is not in the app's"), ("title=x", "invalid"), ("fast", "no setting"):
        with pytest.raises(windlass.Refused, match=message):
            _run_config(defaults, text)


@needs_flower
def test_a_whole_mean_of_integers_survives_truncation():
    from windlass.flower._model import Model

    record = Model([("batches", (2,), "int64")]).unpack(np.float32([29.999998, 29.5]))
    assert record["batches"].numpy().tolist() == [30, 29.5]


@pytest.mark.parametrize("version", ["1.26.1", "1.43.0", "2.0.0"])
def test_other_flower_versions_are_rejected(monkeypatch, version):
    from windlass.flower import main

    monkeypatch.setattr("importlib.metadata.version", lambda name: version)
    monkeypatch.setattr("sys.argv", ["flower", "app"])
    with pytest.raises(SystemExit, match=f"Flower {version} is not supported\nhint: .*flwr>=1.27,<1.43"):
        main()


def test_pruning_retains_the_state_of_the_oldest_checkpoint(tmp_path):
    from windlass.flower._journal import Journal

    journal = Journal(tmp_path)
    for round_ in range(1, 6):
        journal.write_state(0, round_, "train", {"round": round_})
    journal.prune(3)
    assert len(list((journal.directory / "states/0").iterdir())) == 3
    assert journal.rewind_state(0, 4, "train") == {"round": 3}
    assert journal.rewind_state(0, 6, "train") == {"round": 3}


def test_train_clients_rounds_integers_and_bypasses_the_server_optimizer(workspace):
    script = """
    import numpy as np, windlass
    def fit(parameters, config):
        return [parameters[0] + 1, parameters[1] + 7 + config["client"]], [1, 2, 8][config["client"]], {}
    _, count = windlass.train_clients(fit, [np.zeros(2), np.array(0)], clients=3, rounds=3)
    print("count", count, count.dtype)
    """
    assert "count 27 int64" in workspace.train(script, "--mode fedavg --workers 2 --optimizer fedadam").stdout


@pytest.mark.parametrize("mode", ["fedavg", slow("fedbuff")])
def test_train_clients_fails_the_run_if_it_diverges(workspace, mode):
    script = """
    import numpy as np, windlass
    def fit(parameters, config):
        return [parameters[0] + (np.inf if config["round"] >= 1 else 1)], 1, {}
    windlass.train_clients(fit, [np.zeros(2)], clients=2, rounds=3)
    """
    assert "contains NaN or infinity" in workspace.train(script, f"--mode {mode} --workers 2", code=5).stderr
    assert workspace.summary()["failure_kind"] == "diverged"


def test_train_clients_raises_if_it_diverges_without_the_launcher():
    with pytest.raises(windlass.RunEnded, match="client 0 in round 0 contains NaN"):
        windlass.train_clients(lambda p, _: ([p[0] * np.nan], 1, {}), [np.ones(2)], clients=2, rounds=1)
