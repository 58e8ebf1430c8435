"""Flower apps with their own loop or a `server_fn` match NumPy, or Flower over an in-process grid."""

import sys

import numpy as np
import pytest
from test_flower import APP, assert_matches_flower, lines, replaced, slow, start
from workspace import requires

pytestmark = [pytest.mark.ci, requires("flwr")]

LAUNCHED, ALONE = ("windlass", "flower"), (sys.executable, "-m", "windlass.flower")

# The app asks its clients something before it starts a strategy.
OWN_LOOP = (
    replaced('log("server.log", "started")', 'log("server.log", *ask(grid))')
    + """
@client.query()
def identify(message, context):
    log("processes.log", os.getpid())
    answer = MetricRecord({"client": context.node_config["partition-id"]})
    return Message(RecordDict({"answer": answer}), reply_to=message)

def ask(grid):
    messages = [Message(RecordDict(), node, "query") for node in (4, 1, 2, 3, 4)]
    return [reply.content["answer"]["client"] for reply in grid.send_and_receive(messages, timeout=0)]
"""
)

LEGACY = """
import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.common import MetricRecord
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg

class Client(NumPyClient):
    def __init__(self, context):
        self.c, self.state = context.node_config["partition-id"], context.state

    def get_parameters(self, config):
        return [np.array([1.0, 2.0])]

    def fit(self, parameters, config):
        counts = self.state.setdefault("counts", MetricRecord({"fit": 0}))
        counts["fit"] += 1
        return [parameters[0] / 3 + self.c * counts["fit"] / 7], 100 * (self.c + 1), {}

    def evaluate(self, parameters, config):
        return 0.0, 1, {}

def save(server_round, parameters, config):
    np.save(f"round-{server_round}", parameters[0])

def server_fn(context):
    return ServerAppComponents(strategy=FedAvg(evaluate_fn=save), config=ServerConfig(num_rounds=3))

client = ClientApp(lambda context: Client(context).to_client())
server = ServerApp(server_fn=server_fn)
"""

SECURE = f"""{LEGACY}
from flwr.client.mod import secaggplus_mod
from flwr.server import LegacyContext
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

client, server = ClientApp(lambda context: Client(context).to_client(), [secaggplus_mod]), ServerApp()

@server.main()
def main(grid, context):
    parts = server_fn(context)
    DefaultWorkflow(SecAggPlusWorkflow(3, 2))(grid, LegacyContext(context, parts.config, parts.strategy))
"""

DRAWS = """
import json, random, sys
import numpy as np
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

client, server = ClientApp(), ServerApp()

@client.query()
def draw(message, context):
    return Message(RecordDict({"draw": MetricRecord({"x": np.random.rand()})}), reply_to=message)

@server.main()
def main(grid, context):
    initial, nodes, replies = np.random.rand(), [1, 2, 2, 3, 4, 1], {}
    ids = grid.push_messages(grid.create_message(RecordDict(), "query", node, "group") for node in nodes)
    while len(replies) < len(ids):
        replies |= {reply.metadata.reply_to_message_id: reply for reply in grid.pull_messages(ids)}
    assert [replies[i].metadata.src_node_id for i in ids] == nodes and not grid.pull_messages(ids)
    assert {reply.metadata.group_id for reply in replies.values()} == {"group"}
    seeded = [initial, random.random(), *(replies[i].content["draw"]["x"] for i in ids)]
    with open("draws.json", "w") as file:
        json.dump({"seeded": seeded, "noise": np.random.rand()}, file)
    grid.push_messages([Message(RecordDict(), 2, "query")])
    sys.exit()
"""

WAITING = """
import os, time
from flwr.app import Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

client, server = ClientApp(), ServerApp()

@client.train()
def train(message, context):
    deadline = time.monotonic() + 60
    while not os.path.exists("pushed"):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return Message(RecordDict(), reply_to=message)

@server.main()
def main(grid, context):
    ids = grid.push_messages([Message(RecordDict(), 1, "train")])
    assert not grid.pull_messages(ids)
    open("pushed", "w").close()
"""


@pytest.mark.slow
def test_pushing_returns_before_a_client_of_worker_0_has_replied(workspace):
    start(workspace, "--workers 1", app=WAITING).finish()
    assert (workspace.path / "pushed").exists()


def test_an_own_loop_matches_flower_despite_dropouts_and_a_killed_worker(workspace):
    settings = {"app": OWN_LOOP, "strategy": "Adaptive()", "failures": "1:0 2:1"}
    done = start(workspace, fault="kill train 3 3", **settings).finish()
    assert_matches_flower(workspace, **settings)
    assert workspace.summary()["restarts"] == [0, 1]
    assert len(set(lines(workspace, "processes.log"))) == 2
    assert "timeout of 0 s is ignored" in done.stderr
    assert "records no model" in done.stderr and workspace.model() == {}

    assert "cannot resume" in start(workspace, "--resume run", **settings).finish(code=5).stderr
    assert lines(workspace, "server.log") == ["3 0 1 2 3"] and workspace.model() == {}


@pytest.mark.parametrize(
    ("app", "launcher", "tolerance"),
    [(LEGACY, LAUNCHED, 1e-12), (LEGACY, ALONE, 1e-12), slow(SECURE, LAUNCHED, 1e-4)],
    ids=["launched", "alone", "secure"],
)
def test_a_legacy_strategy_matches_numpy(workspace, app, launcher, tolerance):
    start(workspace, app=app, launcher=launcher).finish()
    expected = np.array([1.0, 2.0])
    for round_ in 1, 2, 3:
        expected = np.average([expected / 3 + c * round_ / 7 for c in range(4)], axis=0, weights=[1, 2, 3, 4])
        np.testing.assert_allclose(np.load(workspace.path / f"round-{round_}.npy"), expected, rtol=tolerance)


@pytest.mark.slow
def test_only_the_servers_noise_differs_between_numbers_of_workers(workspace):
    draws = []
    for workers in 1, 2:
        start(workspace, f"--workers {workers}", app=DRAWS).finish()
        (workspace.path / "run").rename(workspace.path / f"run-{workers}")
        draws.append(workspace.json("draws.json"))
    assert draws[0]["seeded"] == draws[1]["seeded"] and len(set(draws[0]["seeded"])) == 8
    assert draws[0]["noise"] != draws[1]["noise"]


SERVER_FLAGS = """
    --mode fedbuff, --target 0.9, --membership elastic, --no-overlap, --weight-max 5, --aggregate median,
    --weight-decay 0.1, --lr 0.5, --schedule cosine, --warmup 0.1, --fraction 0.5, --client-weighting uniform,
    --round-deadline 5s, --quorum 1, --metric loss, --evaluate-every 2, --checkpoint-every 5s, --keep 5,
    --checkpoints elsewhere, --push-codec int8, --pull-codec bf16, --step-time const:1ms, --link-latency 1ms
"""


@pytest.mark.parametrize(
    "flags",
    ["--dp-clip 1 --dp-noise 1", "--optimizer fedadam", *(slow(f.strip()) for f in SERVER_FLAGS.split(","))],
)
def test_flags_without_an_effect_are_rejected(workspace, flags):
    done = start(workspace, f"--workers 1 {flags}", app=LEGACY).finish(code=None)
    assert done.returncode and f"`{flags.split()[0]}" in done.stderr
    assert not list(workspace.path.glob("round-*")) and not list(workspace.path.glob("run/model.*"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("app", "message"),
    [
        (LEGACY.replace("FedAvg(", "FedAvg(min_available_clients=5, "), "waits for 5 clients"),
        slow(OWN_LOOP.replace("*ask(grid)", "FedAvg(1, 1, 5).configure_train(1, 0, 0, grid)"), "waits for 5"),
        slow(LEGACY.replace("] += 1", "] /= 0"), "every client failed in every round"),
        slow(OWN_LOOP.replace("(4, 1, 2, 3, 4)", "[5]"), "node 5, which does not exist"),
        slow(DRAWS.replace("sys.exit()", "1 / 0"), "ZeroDivisionError"),
    ],
    ids=["legacy-minimum", "minimum", "clients", "recipient", "server"],
)
def test_a_broken_app_fails_the_run(workspace, app, message):
    assert message in start(workspace, "--workers 1", app=app).finish(code=5).stderr
    assert not (workspace.path / "run/model.safetensors").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("client", "flags", "message"),
    [(0, "", "after worker 0 is lost"), (1, "--restarts 0", "cannot continue without it")],
)
def test_a_worker_that_cannot_continue_fails_the_run(workspace, client, flags, message):
    done = start(workspace, flags, app=OWN_LOOP, fault=f"kill train 2 {client}").finish(code=5)
    assert message in done.stderr and len(lines(workspace, "server.log")) == 1


@pytest.mark.slow
def test_an_own_loop_cannot_resume_the_run_of_a_strategy(workspace):
    start(workspace, "--workers 1", app=APP).finish()
    assert "cannot resume" in start(workspace, "--resume run", app=OWN_LOOP).finish(code=5).stderr
    assert "parameter0" in workspace.model()
