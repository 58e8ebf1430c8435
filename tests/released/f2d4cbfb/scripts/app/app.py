"""An ordinary Flower app: softmax regression on generated data, where each client has two of ten classes.

It does not import Windlass. Run it as a single process or on two workers:

    python -m windlass.flower examples/flower
    windlass flower examples/flower --workers 2
    windlass flower examples/flower --workers 2 --clients 20 --run-config num-server-rounds=5
"""

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

CLASSES, FEATURES = 10, 32
CENTERS = np.random.default_rng(0).normal(0, 0.75, (CLASSES, FEATURES))

client = ClientApp()
server = ServerApp()


def sample(classes: list[int], count: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns points scattered around the centers of the given classes, and their labels."""
    rng = np.random.default_rng(seed)
    labels = rng.choice(classes, count)
    return CENTERS[labels] + rng.normal(size=(count, FEATURES)), labels


@client.train()
def train(message: Message, context: Context) -> Message:
    """Trains one client for one round, starting from the global parameters."""
    partition = int(context.node_config["partition-id"])
    x, y = sample([partition % CLASSES, (partition + 1) % CLASSES], count=200, seed=100 + partition)
    weight, bias = message.content["arrays"].to_numpy_ndarrays()
    lr = context.run_config["learning-rate"]
    for _ in range(context.run_config["local-steps"]):
        logits = x @ weight + bias
        exp = np.exp(logits - logits.max(axis=1, keepdims=True))
        error = (exp / exp.sum(axis=1, keepdims=True) - np.eye(CLASSES)[y]) / len(y)
        weight, bias = weight - lr * x.T @ error, bias - lr * error.sum(axis=0)
    reply = {"arrays": ArrayRecord([weight, bias]), "metrics": MetricRecord({"num-examples": len(y)})}
    return Message(RecordDict(reply), reply_to=message)


def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    """Evaluates the global model on all classes."""
    x, y = sample(list(range(CLASSES)), count=2000, seed=1)
    weight, bias = arrays.to_numpy_ndarrays()
    return MetricRecord({"accuracy": float(((x @ weight + bias).argmax(axis=1) == y).mean())})


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Runs FedAvg. Under Windlass, the parameter servers do the averaging."""
    rounds = context.run_config["num-server-rounds"]
    initial = ArrayRecord([np.zeros((FEATURES, CLASSES)), np.zeros(CLASSES)])
    result = FedAvg(fraction_evaluate=0).start(grid, initial, num_rounds=rounds, evaluate_fn=evaluate)
    print(f"final accuracy: {evaluate(rounds, result.arrays)['accuracy']:.3f}")
