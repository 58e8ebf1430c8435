"""Tunes forest.py, training.py or your own module with Ray Tune. See README.md."""

import argparse
import importlib
from typing import Any

from ray import tune
from ray.tune.schedulers import MedianStoppingRule
from ray.tune.search import BasicVariantGenerator

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("module", help="the objective: forest, training, or your own module")
parser.add_argument("trials", type=int, help="total number of trials")
args = parser.parse_args()
objective = importlib.import_module(args.module)


def trial(config: dict[str, Any]) -> None:
    for accuracy in objective.accuracies(config):
        tune.report({"accuracy": accuracy})


tuner = tune.Tuner(
    trial,
    param_space={name: tune.choice(values) for name, values in objective.SPACE.items()},
    tune_config=tune.TuneConfig(
        metric="accuracy",
        mode="max",
        num_samples=args.trials,
        search_alg=BasicVariantGenerator(points_to_evaluate=objective.FIRST[: args.trials]),
        scheduler=MedianStoppingRule(),
        reuse_actors=True,  # otherwise each trial starts a process, which takes seconds
    ),
)
results = tuner.fit()
best = results.get_best_result()
print(f"{len(results)} trials, best accuracy {best.metrics['accuracy']:.4f} with {best.config}")
