"""PyTorch, Keras and JAX scripts as sites, against one process that trains the sites in turn."""

import re
import sys

import framework_site
import numpy as np
import pytest
from interpreters import python_for, torch_python
from studies import assert_identical, finish
from workspace import ROOT, requires

pytestmark = pytest.mark.ci

FRAMEWORKS = [
    pytest.param("torch", "torch", marks=requires("torch")),
    pytest.param("keras", "jax", marks=[requires("keras", "jax"), pytest.mark.slow]),
    pytest.param("keras", "torch", marks=[requires("keras", "torch"), pytest.mark.slow]),
    pytest.param("keras", "tensorflow", marks=[requires("keras", "tensorflow"), pytest.mark.slow]),
    pytest.param("jax", "jax", marks=requires("jax")),
]


def final(study, site):
    return list(np.load(study.workspace.path / f"final-{site}.npz").values())


@pytest.mark.first(1)
@pytest.mark.parametrize(("framework", "backend"), FRAMEWORKS)
def test_sites_match_one_process_and_a_late_one_gets_the_same_model(study, monkeypatch, framework, backend):
    monkeypatch.setenv("KERAS_BACKEND", backend)
    script, root = [python_for(framework), framework_site.__file__, framework], study.workspace.path
    server = study.serve(f"{study.describe(*script, 0)} --sites 3 --rounds 3")
    study.invite("s0", "s1", "s2", "s3")
    (root / "hold-0-2").touch()
    sites = [study.join(f"s{site}", "--", *script, site) for site in range(3)]
    study.wait_until_held(2, 0)
    sites.append(study.join("s3", "--validate-only", "--", *script, 3))
    server.until(lambda: "s3: joined" in server.output)
    (root / "hold-0-2").unlink()
    finish(*sites, server)

    pooled = re.findall(r"pooled (\S+)", study.workspace.run(*script, "oracle").stdout)
    for site in range(4):
        assert_identical(final(study, site), final(study, "oracle"))
    study.assert_shared_by("s0", "s1", "s2", "s3")
    results = [
        [e for e in study.events("validation") if e["round"] == r and e["worker"] < 3] for r in range(4)
    ]
    means = [
        np.average([e["metrics"]["accuracy"] for e in r], weights=[e["examples"] for e in r]) for r in results
    ]
    assert means == pytest.approx(list(map(float, pooled)), abs=1e-6)
    assert all("warning" not in site.output for site in sites[:3])


@pytest.mark.slow
@requires("torch")
def test_a_pytorch_site_with_epochs_left_ends_with_a_model_file_that_loads(study):
    from safetensors.torch import load_file

    script = [torch_python(), framework_site.__file__, "torch"]
    server = study.serve(f"{study.describe(*script, 0)} --sites 1 --rounds 2 --optimizer fedadam --lr 0.01")
    study.invite("s0")
    site = study.join("s0", "--", *script, 0, 5)
    finish(site, server)

    assert site.output.count("loss ") == 5 and "remaining steps have no effect" in site.output
    loaded = framework_site.Torch()
    loaded.model.load_state_dict(load_file(study.workspace.path / "s0/model.safetensors"))
    assert_identical(loaded.tensors(), final(study, 0))
    # With the server's optimizer, a statistic would move by about its learning rate in each round.
    assert np.abs(loaded.model[1].running_var.numpy() - 1).max() > 0.1


@pytest.mark.slow
@requires("keras", "jax")
def test_the_example_learns_mnist_and_stops_with_the_study(study, monkeypatch):
    monkeypatch.delenv("KERAS_BACKEND")
    example = ROOT / "examples/study"
    study.workspace.run(sys.executable, example / "split.py", "oslo", "lund")
    script = [sys.executable, example / "train.py"]
    server = study.serve(f"{study.describe(*script, 'oslo.npz')} --sites 2 --rounds 2")
    study.invite("oslo", "lund")
    sites = [study.join(name, "--", *script, f"{name}.npz") for name in ("oslo", "lund")]
    finish(*sites, server)

    study.assert_shared_by("oslo", "lund")
    accuracies = [float(re.search(r"final accuracy: (\S+)", site.output)[1]) for site in sites]
    assert study.workspace.summary("study")["test_accuracy"] == pytest.approx(np.mean(accuracies), abs=1e-3)
    assert min(accuracies) > 0.93
