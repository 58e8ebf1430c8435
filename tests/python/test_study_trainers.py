"""Trainer, Lightning, Accelerate and DDP scripts as sites, against FedAvg in NumPy."""

import sys

import numpy as np
import pytest
import trainer_site
from interpreters import python_for
from trainer_site import assert_close, load, oracle
from workspace import requires, until

pytestmark = requires("torch", "transformers", "accelerate", "lightning")


def command(words, python=None):
    joins_itself = "plain" in words or "windlass" in words
    launcher = [] if joins_itself else ["-m", "windlass"]
    return [*(python or [python_for(f"torch {words}")]), *launcher, trainer_site.__file__, *words.split()]


def start(study, flags, scripts, described="plain 0"):
    """Starts a study. `scripts` maps the arguments of sites 0, 1 and so on to flags of `windlass site`."""
    count = sum("--validate-only" not in own for own in scripts.values())
    study.serve(f"{study.describe(*command(described))} --sites {count} {flags}")
    study.invite(*(f"s{site}" for site in range(len(scripts))))
    return join(study, scripts)


def join(study, scripts):
    return [
        study.join(f"s{site}", *own.split(), "--", *command(f"{words} {site}"))
        for site, (words, own) in enumerate(scripts.items())
    ]


def finish(*processes):
    """Reports the first failure at once, since the others would wait for that process."""
    until(lambda: any(p.poll() for p in processes) or all(p.poll() == 0 for p in processes))
    for process in sorted(processes, key=lambda process: not process.returncode):
        process.finish()


def assert_validated(events, models, site):
    """Checks that a site has reported on every global model. Its number of examples identifies it."""
    examples = len(trainer_site.data(site, held_out=True)[1])
    found = {event["round"]: event["metrics"] for event in events if event["examples"] == examples}
    expected = [pytest.approx(trainer_site.validation(model, site), abs=1e-5) for model in models]
    assert found == dict(enumerate(expected))


def assert_matches(study, sites, rounds, prefix="", **work):
    root = study.workspace.path
    models = oracle(load(root / "first.safetensors", prefix), range(sites), rounds, **work)
    assert_close(load(study.path / "model.safetensors", prefix), models[-1])
    for site in range(sites):
        assert_close(np.load(root / f"final-{site}.npz"), models[-1])
        assert_validated(study.events("validation"), models, site)
    return models


@pytest.mark.ci
def test_all_kinds_of_scripts_share_a_study_of_two_epochs_per_round_and_stop_with_it(study):
    scripts = dict.fromkeys(["plain", "transformers", "lightning", "ddp --epochs 6"], "")
    sites = start(study, "--rounds 3 --local-epochs 2", scripts, described="ddp 0")
    finish(*sites, study.server)

    assert_matches(study, sites=4, rounds=3, epochs=2)
    for site, batches in zip(sites, [3, 5, 4, 1], strict=True):
        assert f"took {6 * batches} steps" in site.output and "\nwarning:" not in site.output


@pytest.mark.slow
def test_scripts_keep_their_optimizers_and_schedules_when_killed_and_when_the_study_is_extended(study):
    kinds = (
        "ddp --backend windlass --crash 11",
        "transformers --crash 17",
        "lightning --strategy auto --crash 10",
    )
    scripts = dict.fromkeys([*kinds, "accelerate --crash 4"], "")
    sites = start(study, "--rounds 3 --local-epochs 2 --quorum 4", scripts, described="lightning 0")
    finish(*sites, study.server)

    assert all("restarting it" in site.output for site in sites)
    assert_matches(study, sites=4, rounds=3, prefix="model.", epochs=2)

    study.serve("--rounds 4", is_new=False)
    finish(*join(study, scripts), study.server)
    assert_matches(study, sites=4, rounds=4, prefix="model.", epochs=2)


@pytest.mark.slow
@pytest.mark.parametrize("steps", [None, 3])
def test_prefetched_batches_count_for_the_round_that_trains_on_them(study, steps):
    scripts = dict.fromkeys(["accelerate --stream", "accelerate", "lightning", "transformers"], "")
    finish(*start(study, "--rounds 3" + (f" --sync-every {steps}" if steps else ""), scripts), study.server)
    assert_matches(study, sites=4, rounds=3, steps=steps)


@pytest.mark.slow
def test_sites_with_several_processes_train_and_validate_together(study):
    kinds = "ddp --backend windlass", "transformers", "lightning"
    scripts = {f"{kind} --processes 2": "--nproc-per-worker 2" for kind in kinds}
    finish(*start(study, "--rounds 2", scripts), study.server)
    assert_matches(study, sites=3, rounds=2)


@pytest.mark.slow
def test_a_site_runs_under_torchrun(study):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    script = command("ddp 0 --processes 2", [*torchrun, "--nproc-per-node=2"])
    study.serve(f"{study.describe(*script)} --sites 1 --rounds 2")
    study.invite("s0")
    finish(study.join("s0", "--", *script), study.server)
    assert_matches(study, sites=1, rounds=2, prefix="module.")


@pytest.mark.slow
def test_trainers_can_only_validate(study):
    server = study.serve(f"{study.describe(*command('plain 0'))} --sites 1 --rounds 2")
    study.invite("s0", "s1", "s2", "s3")
    kinds = dict(enumerate(["transformers", "lightning", "ddp"], 1))
    sites = [study.join(f"s{n}", "--validate-only", "--", *command(f"{kinds[n]} {n}")) for n in kinds]
    server.until(lambda: all(f"s{site}: joined" in server.output for site in kinds))
    finish(study.join("s0", "--", *command("plain 0")), *sites, server)

    models = assert_matches(study, sites=1, rounds=2)
    for site in kinds:
        assert_validated(study.events("validation"), models, site)
    assert all("\nwarning:" not in site.output for site in sites)


@pytest.mark.slow
def test_trainers_that_end_early_validate_the_final_model(study):
    scripts = dict.fromkeys(["plain", "transformers --epochs 1", "lightning --epochs 1"], "")
    finish(*start(study, "--rounds 2 --quorum 1", scripts), study.server)
    final = [event | {"round": 0} for event in study.events("validation") if event["round"] == 2]
    for site in range(3):
        assert_validated(final, [load(study.path / "model.safetensors")], site)


@pytest.mark.ci
def test_the_rehearsal_of_a_ddp_script_has_local_epochs_and_validates(workspace):
    train = "windlass train --run-dir run --workers 2 --mode fedavg --local-epochs 2 --".split()
    workspace.run(*train, *command("ddp 0 --epochs 4"))
    assert (workspace.summary()["steps"], workspace.summary()["examples"]) == (2, 4 * 20)
    expected = trainer_site.validation(workspace.model(), 0)
    assert workspace.events("validation")[-1]["metrics"] == pytest.approx(expected, abs=1e-5)
