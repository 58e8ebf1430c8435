"""Runs cases one after the other, and saves each worker's results in the working directory.

PYTHONPATH=tests/python windlass train --workers 2 -- python runner.py joined gan lbfgs
PYTHONPATH=tests/python windlass train --workers 3 -- python runner.py generated 17 18:kill
PYTHONPATH=tests/python windlass train --workers 2 -- python -m windlass runner.py unchanged folds
"""

import os
import sys
from pathlib import Path

import torch

import windlass
from differential import generated, joined, unchanged
from differential.problem import cases


def run(suite, name):
    """Runs one case, and returns its results as a flat mapping of names to tensors."""
    if suite == "generated":
        results = generated.train(generated.Recipe.from_name(name))
    else:
        results = cases({"joined": joined, "unchanged": unchanged}[suite])[name]()
    tensors = {}
    for key, value in results.items():
        if isinstance(value, torch.nn.Module):
            tensors.update(value.state_dict(prefix=f"{key}."))
        else:
            tensors[key] = torch.as_tensor(value).detach()
    return tensors


def main(suite, *names):
    for name in names:
        try:
            results = run(suite, name)
        except windlass.Refused as error:
            Path(f"{name}.refused").write_text(str(error))
            raise
        # After a restart, completed cases run again and must give the same results. All are retained.
        partial = Path(f"{os.getpid()}.partial")
        torch.save(results, partial)
        partial.rename(f"{name}.{windlass.rank()}.{os.getpid()}.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
