"""Flower apps under `windlass flower`."""

import numpy as np
import pytest
from workspace import requires

pytestmark = requires("flwr")

PROJECT = """
[tool.flwr.app.components]
serverapp = "app:server"
clientapp = "app:client"

[tool.flwr.app.config]
rounds = 1
client.scale = 1.0
"""

# Client c has c + 1 examples, and adds scale * c * (round number) to the parameters.
APP = """
import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp, strategy

client, server = ClientApp(), ServerApp()

@client.train()
def train(message, context):
    c, config = context.node_config["partition-id"], message.content["config"]
    assert context.node_config["num-partitions"] == 3 and config["note"] == "from the server"
    (w,) = message.content["arrays"].to_numpy_ndarrays()
    arrays = ArrayRecord([w + context.run_config["client.scale"] * c * config["server-round"]])
    metrics = MetricRecord({"num-examples": c + 1})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

@client.evaluate()
def evaluate(message, context):
    c = context.node_config["partition-id"]
    (w,) = message.content["arrays"].to_numpy_ndarrays()
    metrics = MetricRecord({"num-examples": c + 1, "loss": float(w[0] + c)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)

@server.main()
def main(grid, context):
    config = ConfigRecord({"note": "from the server"})
    initial = ArrayRecord([np.zeros(2)])
    result = strategy.FedAvg().start(grid, initial, context.run_config["rounds"], train_config=config)
    with open("results", "a") as file:
        print(result.arrays.to_numpy_ndarrays()[0][0], file=file)
"""


def flower(workspace, app, *flags, code=0):
    (workspace.path / "app").mkdir()
    workspace.write(PROJECT, "app/pyproject.toml")
    workspace.write(app, "app/app.py")
    return workspace.run("windlass", "flower", "app", "--run-dir", "run", "--clients", 3, *flags, code=code)


def test_fedavg_and_federated_evaluation_are_weighted_by_examples(workspace):
    flower(workspace, APP, "--workers", 2, "--run-config", "rounds=3 client.scale=0.5")
    mean_client = np.average([0, 1, 2], weights=[1, 2, 3])
    expected = 0.5 * mean_client * (1 + 2 + 3)
    np.testing.assert_allclose(workspace.model()["parameter0"], expected, rtol=1e-6)
    assert workspace.summary()["test_loss"] == pytest.approx(expected + mean_client)
    # Only one process runs the code after the strategy.
    (result,) = (workspace.path / "results").read_text().split()
    assert float(result) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("FedAvg()", "FedMedian()", "strategy FedMedian is not supported\nhint: "),
        ("    initial =", "    grid.get_node_ids()\n    initial =", "uses grid.get_node_ids"),
    ],
    ids=["strategy", "grid"],
)
def test_unsupported_apps_are_rejected(workspace, old, new, message):
    assert message in flower(workspace, APP.replace(old, new), "--workers", 1, code=5).stderr


def test_a_directory_without_an_app_is_rejected(workspace):
    assert (
        "is not a Flower app\nhint: "
        in workspace.run("windlass", "flower", ".", "--workers", 1, code=5).stderr
    )
