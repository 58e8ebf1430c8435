"""A site with a shared body and a local head, and the oracle that trains several such sites in turn.

Usage: personal_site.py SITE [FAULT ROUND]. Each evaluation is appended to validated-SITE.jsonl.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import numpy as np

BEST_ROUND = 2


def initial(site):
    """The first element of the body counts the rounds. The heads differ in size."""
    return [np.zeros(2, np.float32), np.ones(2 + site, np.float32)]


def epoch(body, head, site):
    return [body + np.float32([1, head[0] / 8]), head + np.float32(0.37 + site) + body[1] / 4]


def oracle(cohorts):
    """The model of each site, before and after each round."""
    models = [[initial(0), initial(1)]]
    for cohort in cohorts:
        trained = [epoch(*own, site) if site in cohort else own for site, own in enumerate(models[-1])]
        body = np.mean([trained[site][0] for site in cohort], axis=0)
        models.append([[body, head] for _, head in trained])
    return models


def main(site, fault=None, faulty_round=-1):
    import windlass

    site = int(site) + windlass.rank()

    def validate(arrays):
        with open(f"validated-{site}.jsonl", "a") as file:
            print(json.dumps([array.tolist() for array in arrays]), file=file)
        return {"accuracy": 1 / (1 + abs(arrays[0][0] - BEST_ROUND))}, 50

    named = dict(zip(["body", "head.weight"], initial(site), strict=True))
    run = windlass.join(named, examples=10, validate=validate, local=["head.*"])
    arrays = run.arrays()
    for _ in windlass.epochs(8):
        arrays, marker = epoch(*arrays, site), Path(f"held-{site}-{run.step}")
        if run.step == int(faulty_round) and not marker.exists():
            marker.touch()
            if fault == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            if fault == "nan":
                arrays = [array * np.nan for array in arrays]
            while fault == "miss" and not Path(f"s{site}/model.safetensors").exists():
                time.sleep(0.02)
        arrays = run.end_round(run.share(arrays, examples=10))
    np.savez(f"final-{site}.npz", *run.finish())


if __name__ == "__main__":
    main(*sys.argv[1:])
