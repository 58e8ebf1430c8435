"""Sites that validate a run after it has ended."""

import json
import tomllib

import framework_site
import numpy as np
import pytest
import site_script
import trainer_site
from interpreters import python_for
from studies import finish
from workspace import requires

pytestmark = pytest.mark.ci


def late_results(study, worker):
    """A site's late validations by round."""
    events = map(json.loads, (study.path / "late-validations.jsonl").read_text().splitlines())
    return {event["round"]: event for event in events if event.get("worker") == worker}


def complete(study):
    study.start([0], "--rounds 2")
    finish(study.site(0), study.server)
    study.invite("s1")
    study.serve(is_new=False)


def test_a_script_validates_after_failed_attempts(study):
    complete(study)
    silent = study.workspace.write("import windlass; windlass.join({'w': [0.0]})")
    assert (
        "requires a script that validates"
        in study.join("s1", "--validate-only", "--", *silent).finish(5).stderr
    )
    assert "has w of shape [40, 5]" in study.site(1, "--features 3", "--validate-only").finish(5).stderr
    finish(study.site(1, flags="--validate-only"), study.server)

    results, models = late_results(study, 1), site_script.oracle([[0], [0]])
    assert results[2]["examples"] == 80
    for round, result in results.items():
        assert result["metrics"] == pytest.approx({"accuracy": site_script.accuracy(models[round], [1])})


@pytest.mark.slow
def test_without_the_server_only_an_acknowledged_validation_is_skipped(study):
    complete(study)
    study.site(1, "--features 3", "--validate-only").finish(5)
    study.server.kill()
    acknowledged, pending = (study.site(site, flags="--validate-only") for site in (0, 1))
    acknowledged.finish()
    result = pending.finish(None)
    assert result.returncode and "has not acknowledged" in result.stderr


def test_csv_sites_report_the_auc_of_the_rows_that_they_do_not_train_on(study):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(600, 2))
    y, x = x[:, 0] + rng.normal(size=600) > 0, x * [5, 1] + [20, 0]
    rows = [f"{a},{b},{'yes' if label else 'no'}" for (a, b), label in zip(x, y, strict=True)]
    (study.workspace.path / "data.csv").write_text("\n".join(["a,b,label", *rows]))
    study.serve("--model mlp:2-2 --data data.csv --classes no,yes --sites 1 --rounds 3 --metric auc")
    study.invite("s0", "s1", "s2")
    finish(study.join("s0", "--data", "data.csv"), study.server)
    study.serve(is_new=False)
    # This site enrolls to train, but has missed every round.
    study.join("s1", "--data", "data.csv").finish()
    for name in "s1", "s2":
        study.join(name, "--data", "data.csv", "--validate-only").finish()

    live, returned, external = study.events("validation")[-1], *(late_results(study, n)[3] for n in (1, 2))
    plan = study.workspace.run("windlass", "plan", "--data", "data.csv").stdout
    held_out = 600 - tomllib.loads(plan)["data"]["train_examples"]
    assert [result["examples"] for result in (live, returned, external)] == [held_out, held_out, 600]
    assert returned["metrics"] == pytest.approx(live["metrics"], abs=1e-4)
    weight = next(tensor for tensor in study.workspace.model("study").values() if tensor.ndim == 2)
    scores = x @ weight @ [-1, 1]
    assert external["metrics"]["auc"] == pytest.approx(np.mean(scores[y, None] > scores[~y]), abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "framework", [pytest.param(name, marks=requires(name)) for name in ("torch", "keras", "jax")]
)
def test_a_framework_gets_the_same_metrics_late_as_during_the_run(study, framework):
    script = [python_for(framework), framework_site.__file__, framework, 0]
    study.serve(f"{study.describe(*script)} --sites 1 --rounds 3")
    study.invite("s0", "s1")
    finish(study.join("s0", "--", *script), study.server)
    study.serve(is_new=False)
    study.join("s1", "--validate-only", "--", *script).finish()
    live = {event["round"]: event["metrics"] for event in study.events("validation")}
    assert 3 in late_results(study, 1)
    for round, result in late_results(study, 1).items():
        assert result["metrics"] == pytest.approx(live[round])


@pytest.mark.slow
@requires("torch", "transformers", "accelerate", "lightning")
def test_trainers_validate_a_complete_run(study):
    python, script = python_for("torch"), trainer_site.__file__
    study.serve(f"{study.describe(python, script, 'plain', 0)} --sites 1 --rounds 2")
    study.invite("s0", "s1", "s2")
    finish(study.join("s0", "--", python, script, "plain", 0), study.server)
    study.serve(is_new=False)
    final = trainer_site.load(study.path / "model.safetensors", "")
    for site, kind in enumerate(["transformers", "lightning"], 1):
        done = study.join(
            f"s{site}", "--validate-only", "--", python, "-m", "windlass", script, kind, site
        ).finish()
        # TensorFlow, if it is installed, prints a notice about round-off.
        assert "error" not in done.stderr.replace("round-off errors", "")
        assert late_results(study, site)[2]["metrics"] == pytest.approx(
            trainer_site.validation(final, site), abs=1e-5
        )
