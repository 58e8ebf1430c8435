"""Tunes forest.py, training.py or your own module with Optuna. See README.md."""

import argparse
import importlib
import os
import time

import optuna
from optuna.storages import JournalStorage
from optuna.storages.journal import JournalFileBackend
from optuna.trial import TrialState

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("module", help="the objective: forest, training, or your own module")
parser.add_argument("trials", type=int, help="total number of trials")
parser.add_argument("study", help="journal file that stores the trials, shared by all processes")
args = parser.parse_args()
objective = importlib.import_module(args.module)


def trial_accuracy(trial: optuna.Trial) -> float:
    config = {name: trial.suggest_categorical(name, values) for name, values in objective.SPACE.items()}
    accuracy = 0.0
    for stage, accuracy in enumerate(objective.accuracies(config)):
        trial.report(accuracy, stage)
        if trial.should_prune():  # worse than the median of earlier trials at this stage
            raise optuna.TrialPruned
    return accuracy


storage = JournalStorage(JournalFileBackend(args.study))
study = optuna.create_study(
    study_name=args.module, storage=storage, direction="maximize", load_if_exists=True
)


def count(*states: TrialState) -> int:
    return len(study.get_trials(deepcopy=False, states=states or None))


# The first process enqueues the trials. Every process then takes trials until none are left.
if os.environ.get("SLURM_PROCID", "0") == "0":
    for number in range(count(), args.trials):
        study.enqueue_trial(objective.FIRST[number] if number < len(objective.FIRST) else {})
while count() < args.trials:
    time.sleep(0.1)
while count(TrialState.WAITING):
    study.optimize(trial_accuracy, n_trials=1)
if not count(TrialState.RUNNING):
    print(f"{count()} trials, best accuracy {study.best_value:.4f} with {study.best_params}")
