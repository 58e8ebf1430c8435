"""Running statistics stay within the range of the workers' own, whatever the mode and the codecs."""

import numpy as np
import pytest
from workspace import requires

from windlass._state import _statistics

# The script keeps BatchNorm's moving average by hand, so that many workers start quickly. A constant
# buffer has elements that any codec would round.
CLIENTS = """
import numpy as np, windlass

def fit(parameters, config):
    scale, shift, mean, variance = parameters
    assert (variance > 0.0099).all() and (variance <= 1).all(), variance
    decay = 0.9 ** 40
    return [scale, shift + 1, decay * mean + (1 - decay) * 3, decay * variance + (1 - decay) * 0.01], 1, {}

windlass.train_clients(fit, [np.ones(70), np.zeros(70), np.zeros(70), np.ones(70)], clients=8, rounds=8)
"""
TORCH = """
import torch, windlass.torch
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.BatchNorm1d(70, momentum=0.9), torch.nn.Linear(70, 1))
model.register_buffer("constant", torch.arange(70) / 7)
model.register_buffer("zeroed", torch.ones(3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
# Every batch has the mean 3, and the variance `scales` squared.
scales = torch.logspace(-3, 1, 70)
batch = 3 + torch.tensor([[-1.0], [0], [1]]) * scales
windlass.torch.join(model, optimizer, share=SHARE)
for step in range(40):
    optimizer.zero_grad()
    model.zeroed.zero_()
    (model(batch).mean() * (1 + windlass.rank())).backward()
    optimizer.step()
    assert (model[0].running_var >= 0.99 * torch.clamp(scales**2, max=1)).all(), model[0].running_var
    assert torch.equal(model.constant, torch.arange(70) / 7)
    # Otherwise a worker could take all of its steps before the next one has started.
    windlass.mean(0.0)
windlass.torch.finish(model)
"""
KERAS = """
import keras, numpy as np, windlass.keras
layers = [keras.layers.BatchNormalization(momentum=0.1), keras.layers.Dense(1)]
model = keras.Sequential([keras.Input((2,)), *layers])
model.compile("sgd", "mse")

class Check(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs):
        assert (model.layers[0].moving_variance.numpy() > 0.0099).all()
        windlass.mean(0.0)

x = np.tile([[2.9], [3.1]], (30, 2))
model.fit(x, x[:, 0], batch_size=2, shuffle=False, verbose=0, callbacks=[windlass.keras.Share(), Check()])
"""


@pytest.mark.parametrize(
    "flags",
    [
        "--mode fedbuff --buffer 2 --workers 4",
        pytest.param("--mode fedavg --optimizer fedadam --lr 0.5 --workers 2", marks=pytest.mark.ci),
        pytest.param(
            "--mode fedbuff --push-codec sign --pull-codec int8 --workers 4", marks=pytest.mark.slow
        ),
    ],
)
def test_clients_get_valid_statistics(workspace, flags):
    workspace.train(CLIENTS, flags)
    model = workspace.model()
    np.testing.assert_allclose(model["parameter2"], 3, rtol=0.01)
    np.testing.assert_allclose(model["parameter3"], 0.01, rtol=0.3)


@pytest.mark.ci
@requires("torch")
@pytest.mark.parametrize(
    ("share", "flags"),
    [
        ("gradients", "--mode async --servers 2 --replicas 1 --push-codec int8 --pull-codec int8"),
        ("updates", "--mode async --in-flight 2 --push-codec topk:10% --pull-codec int4"),
        pytest.param("gradients", "--mode async --overlap --push-codec bf16", marks=pytest.mark.slow),
        pytest.param("gradients", "--mode softsync --buffer 2 --push-codec sign", marks=pytest.mark.slow),
        pytest.param("gradients", "--mode batchsync --buffer 2 --push-codec int4", marks=pytest.mark.slow),
        pytest.param("updates", "--mode ssp --staleness 3 --pull-codec topk:10%", marks=pytest.mark.slow),
        pytest.param("updates", "--mode diloco --sync-every 4", marks=pytest.mark.slow),
        pytest.param("updates", "--mode fedasync --sync-every 1 --pull-codec bf16", marks=pytest.mark.slow),
    ],
)
def test_pytorch_gets_valid_statistics(workspace, share, flags):
    workspace.train(TORCH.replace("SHARE", repr(share)), f"--workers 4 {flags}")
    model = workspace.model()
    np.testing.assert_allclose(model["0.running_mean"], 3, rtol=1e-3)
    np.testing.assert_allclose(model["0.running_var"], np.logspace(-3, 1, 70) ** 2, rtol=0.01, atol=1e-4)
    np.testing.assert_allclose(model["zeroed"], 0, atol=1e-3)


@pytest.mark.ci
@requires("torch")
def test_overlap_rejects_a_buffer_that_changes_after_it_was_sent(workspace):
    source = TORCH.replace("SHARE", "'gradients'").replace(".backward()", ".backward(); model.zeroed += 1")
    errors = workspace.train(source, "--workers 1 --mode async --overlap", code=5).stderr
    assert "zeroed changed between backward() and optimizer.step()" in errors


# Each step adds 1 to the bias. Worker 0 takes its first step while worker 1 is between two of its own.
LATE_START = """
import os, time, torch, windlass.torch
model, rank = torch.nn.BatchNorm1d(1, momentum=0.9), windlass.rank()
optimizer = torch.optim.SGD(model.parameters(), lr=1)
windlass.torch.join(model, optimizer, share=SHARE)
for step in range(3):
    awaited = {(0, 0): "1-1", (1, 2): "0-0"}.get((rank, step))
    while awaited and not os.path.exists(awaited): time.sleep(0.01)
    optimizer.zero_grad()
    (-sum(model(torch.tensor([[-0.01], [0.01]])).mean() for _ in range(4)) / 4).backward()
    optimizer.step()
    assert model.running_var > 0, model.running_var
    open(f"{rank}-{step}", "w").close()
windlass.torch.finish(model)
"""


@pytest.mark.first(1)
@pytest.mark.ci
@requires("torch")
@pytest.mark.parametrize(
    ("share", "mode"), [("gradients", "async"), ("updates", "async"), ("updates", "fedasync --sync-every 1")]
)
def test_a_first_forward_pass_without_a_loader_undoes_no_step(workspace, share, mode):
    workspace.train(LATE_START.replace("SHARE", repr(share)), f"--workers 2 --mode {mode}")
    if mode == "async":
        assert workspace.model()["bias"].item() == pytest.approx(6)


@pytest.mark.slow
@requires("keras", "torch")
def test_keras_gets_valid_statistics(workspace):
    workspace.train(KERAS, "--mode async --workers 3")
    (variance,) = (array for name, array in workspace.model().items() if name.endswith("moving_variance"))
    np.testing.assert_allclose(variance, 0.01, rtol=0.02)


@pytest.mark.ci
@requires("torch")
def test_weight_decay_on_the_servers_leaves_frozen_parameters_alone(workspace):
    source = """
        import torch, windlass.torch
        model = torch.nn.Linear(1, 1)
        for parameter in model.parameters(): torch.nn.init.ones_(parameter)
        model.bias.requires_grad = False
        optimizer = torch.optim.SGD([model.weight], lr=0)
        windlass.torch.join(model, optimizer, share="updates")
        for step in range(3):
            model(torch.ones(1)).backward()
            optimizer.step()
        """
    workspace.train(
        source, "--mode async --workers 1 --sync-every 1 --optimizer sgd --lr 1 --weight-decay 0.5"
    )
    assert (workspace.model()["weight"].item(), workspace.model()["bias"].item()) == (0.125, 1)


def test_statistics_are_recognized_by_their_place_among_the_arrays():
    rng = np.random.default_rng(0)
    kernel, zeros, ones = np.ones((4, 4)), np.zeros(4), np.ones(4)
    trained, positive = rng.normal(size=4), rng.uniform(0.5, 2, 4)
    layers = {
        "PyTorch": ([kernel, positive, trained, trained, positive, np.array(7), kernel], {3, 4, 5}),
        "Keras": ([kernel, zeros, ones, zeros, zeros, ones, kernel], {4, 5}),
        "Keras, pretrained": ([kernel, positive, trained, positive, positive], {3, 4}),
        "two in a row": ([ones, zeros, zeros, ones] * 2, {2, 3, 6, 7}),
        "LayerNorm": ([kernel, zeros, ones, zeros, ones, zeros, kernel], set()),
        "LayerNorm, pretrained": ([kernel, trained, positive, trained, positive, trained], set()),
        "RMSNorm": ([kernel, zeros, ones, kernel, ones, ones], set()),
        "PReLU": ([kernel, zeros, ones, zeros, ones / 4], set()),
    }
    assert {name: _statistics.find(arrays) for name, (arrays, _) in layers.items()} == {
        name: expected for name, (_, expected) in layers.items()
    }
