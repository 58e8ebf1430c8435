"""A study scales its features by the data of its sites, whatever the organizer's sample holds."""

import tomllib

import numpy as np
import pytest
from safetensors.numpy import load_file
from studies import finish
from workspace import requires


@pytest.mark.parametrize("placeholder", [0, 1, 200])
@pytest.mark.parametrize("command", ["serve", "plan"])
def test_a_sample_that_looks_like_pixels_is_standardized_all_the_same(study, placeholder, command):
    header = ",".join(f"x{column}" for column in range(64))
    rows = [f"{f'{placeholder},' * 64}{label}" for label in "ababab"]
    (study.workspace.path / "sample.csv").write_text("\n".join([f"{header},label", *rows]))
    flags = "--model mlp:64-2 --data sample.csv --classes a,b --rounds 1"
    if command == "serve":
        study.serve(f"{flags} --sites 1")
        text = (study.path / "plan.toml").read_text()
    else:
        text = study.workspace.run("windlass", *f"plan --mode fedavg --partition own {flags}".split()).stdout
    assert tomllib.loads(text)["data"]["schema"]["to_be_pooled"]


DATA = """
import sys, numpy as np
def data(site):
    rng = np.random.default_rng(site)
    return rng.normal([1000 * site, 5], [10, 1 + site], (100 * site + 50, 2)).astype("float32")
x = data(int(sys.argv[-1])) if __name__ == "__main__" else None
"""
TORCH = """
import torch, windlass.torch
model, x = torch.nn.Linear(2, 1), torch.tensor(x)
model.register_buffer("center", x.mean(0))
optimizer = torch.optim.SGD(model.parameters(), 0.0)
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(x, 50))
for _ in windlass.epochs(3):
    for batch in loader:
        model(batch - model.center).mean().backward()
        optimizer.step()
windlass.mean(1)
"""
KERAS = """
import keras, windlass.keras
scale = keras.layers.Normalization(name="scale")
scale.adapt(x)
model = keras.Sequential([keras.Input((2,)), scale, keras.layers.Dense(2, kernel_initializer="identity")])
model.compile(keras.optimizers.SGD(0.0), "mse")
history = model.fit(x, 0 * x, batch_size=50, epochs=3, verbose=0, callbacks=[windlass.keras.Share()]).history
np.save(f"loss-{sys.argv[1]}.npy", history["loss"][-1])
"""


def run_study(study, source, env=None, flags=(), serve=""):
    """Returns the data of the two sites, the final model, and the first site's output."""
    command = study.workspace.write(DATA + source)
    study.serve(f"{study.describe(*command, 0)} --sites 2 --rounds 3 --quorum 2 {serve}")
    study.invite("s1", "s2")
    sites = [study.join(f"s{site}", *flags, "--", *command, site, env=env) for site in (1, 2)]
    finish(*sites, study.server)
    exec(DATA, script := {"__name__": "data"})
    return (
        [script["data"](site) for site in (1, 2)],
        load_file(study.path / "model.safetensors"),
        sites[0].output,
    )


@requires("torch")
def test_the_buffers_that_sites_compute_are_averaged_and_mean_warns(study):
    data, model, output = run_study(study, TORCH)
    np.testing.assert_allclose(model["center"], np.concatenate(data).mean(0), rtol=1e-4)
    assert "windlass.mean() returns this site's own value" in output


@pytest.mark.ci
@requires("torch")
def test_the_buffers_survive_an_abandoned_first_round(study):
    rule = """
def skip_first(model, updates, state):
    state["calls"] = state.get("calls", 0) + 1
    return updates[0].parameters if state["calls"] > 1 else None
"""
    (study.workspace.path / "rule.py").write_text(rule)
    data, model, _ = run_study(study, TORCH, serve="--aggregate rule.py:skip_first")
    np.testing.assert_allclose(model["center"], data[0].mean(0), rtol=1e-4)


@pytest.mark.ci
@requires("torch")
def test_the_buffers_survive_a_first_round_that_a_combiner_cannot_use(study):
    source = TORCH.replace("for _ in", "for epoch in").replace(
        "optimizer.step()", "model.bias.grad.fill_(0 if epoch else torch.nan); optimizer.step()"
    )
    command = study.workspace.write(DATA + source.replace("0.0)", "1e-9)"))
    study.serve(f"{study.describe(*command, 0)} --sites 1 --rounds 3")
    combiner = study.combiner("north", [1])
    finish(study.join("s1", "--", *command, 1), combiner.server, study.server)
    assert load_file(study.path / "model.safetensors")["center"][0] == pytest.approx(1000, abs=5)


@pytest.mark.ci
@requires("keras", "jax")
def test_keras_normalizes_with_the_statistics_of_the_pooled_data(study):
    data, model, output = run_study(study, KERAS, env={"KERAS_BACKEND": "jax"})
    pooled = np.concatenate(data).astype(np.float64)
    found = {name.rpartition("/")[2]: tensor for name, tensor in model.items() if "scale/" in name}
    np.testing.assert_allclose([found["mean"], found["variance"]], [pooled.mean(0), pooled.var(0)], rtol=1e-4)
    # The compiled step of the last round has used them too.
    expected = np.square((data[0] - pooled.mean(0)) / pooled.std(0)).mean()
    assert np.load(study.workspace.path / "loss-1.npy") == pytest.approx(expected, rel=1e-3)
    assert "warning" not in output


@requires("torch")
@pytest.mark.ci
def test_a_codec_does_not_round_the_buffers_that_sites_compute(study):
    data, model, output = run_study(study, TORCH, serve="--push-codec sign --pull-codec int8")
    np.testing.assert_allclose(model["center"], np.concatenate(data).mean(0), rtol=1e-4)
    assert "borrowed-statistics" not in output


@pytest.mark.slow
@requires("torch")
@pytest.mark.parametrize("is_pooled", [False, True])
def test_a_site_with_too_few_rows_sends_only_buffers_that_are_pooled(study, is_pooled):
    pooled = TORCH.replace("x.mean(0)", "torch.tensor(windlass.mean(x.mean(0), len(x))).float()")
    data, model, output = run_study(study, pooled if is_pooled else TORCH, flags=["--min-rows", 200])
    sample, large = load_file(study.workspace.path / "first.safetensors")["center"], data[1].mean(0)
    expected = large if is_pooled else np.average([sample, large], 0, weights=[150, 250])
    np.testing.assert_allclose(model["center"], expected, rtol=1e-4)
    assert ("does not send its center" in output) != is_pooled
