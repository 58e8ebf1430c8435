"""Compares the CPU time per simulated client of `train_clients` with that of a plain loop.

    python benches/peers/clients.py [--repeats N]

A client takes two steps with an MLP of 199,210 parameters. The time includes all processes, but not their
start: it is the difference between a short run and a long one. Requires PyTorch.
"""

import argparse
import resource
import statistics
import subprocess
import sys
import tempfile
from typing import Any

CLIENTS, BATCH, STEPS = 100, 20, 2
SHORT_ROUNDS, LONG_ROUNDS = 2, 32


def train(way: str, rounds: int) -> None:
    """Runs FedAvg, in a loop of its own or with Windlass."""
    import torch
    from torch import nn

    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    inputs, labels = torch.randn(CLIENTS, STEPS, BATCH, 784), torch.randint(10, (CLIENTS, STEPS, BATCH))
    own = [parameter.detach().numpy() for parameter in model.parameters()]

    def fit(parameters: Any, config: dict[str, Any]) -> tuple[Any, int, dict[str, Any]]:
        for target, values in zip(own, parameters, strict=True):
            target[...] = values
        for x, y in zip(inputs[config["client"]], labels[config["client"]], strict=True):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
        return own, STEPS * BATCH, {}

    parameters = [array.copy() for array in own]
    if way == "windlass":
        import windlass

        windlass.train_clients(fit, parameters, clients=CLIENTS, rounds=rounds)
        return
    for _ in range(rounds):
        sums, total = [0 * array for array in parameters], 0
        for client in range(CLIENTS):
            trained, examples, _ = fit(parameters, {"client": client})
            total += examples
            for weighted, array in zip(sums, trained, strict=True):
                weighted += examples * array
        parameters = [weighted / total for weighted in sums]


def cpu_seconds(way: str, rounds: int) -> float:
    """The CPU time of a whole run."""
    launcher = ["windlass", "train", "--mode", "fedavg", "--workers", "2", "--"] if way == "windlass" else []
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    with tempfile.TemporaryDirectory() as directory:
        command = [*launcher, sys.executable, __file__, "--train", way, str(rounds)]
        subprocess.run(command, cwd=directory, check=True, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def milliseconds_per_client(way: str) -> float:
    """The CPU time of one more update."""
    seconds = cpu_seconds(way, LONG_ROUNDS) - cpu_seconds(way, SHORT_ROUNDS)
    return 1000 * seconds / (CLIENTS * (LONG_ROUNDS - SHORT_ROUNDS))


def main() -> None:
    """Prints the medians of alternating pairs."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--repeats", type=int, default=5, help="pairs of measurements (default: 5)")
    parser.add_argument("--train", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.train:
        train(arguments.train[0], int(arguments.train[1]))
        return
    pairs = [list(map(milliseconds_per_client, ["plain", "windlass"])) for _ in range(arguments.repeats)]
    plain, windlass = map(statistics.median, zip(*pairs, strict=True))
    ratio = statistics.median(second / first for first, second in pairs)
    print(f"CPU ms per client: {plain:.2f} in a plain loop, {windlass:.2f} with Windlass, ratio {ratio:.2f}")


if __name__ == "__main__":
    main()
