"""Every server optimizer, compared with PyTorch or with the formulas of its paper."""

import re

import numpy as np
import pytest

STEPS, SIZE = 12, 200
# Each worker's loss in each step is half the squared distance to a target.
TARGETS = np.random.default_rng(0).normal(size=(STEPS, 2, SIZE))
INITIAL = np.linspace(-1, 1, SIZE)
EXAMPLES = [1, 3]
LRS = np.linspace(0.1, 0.02, STEPS)

SCRIPT = """
import numpy as np, windlass
data, rank = np.load("data.npz"), windlass.rank()
run = windlass.join({{"w": data["initial"]}}, optimizer={spec!r})
(w,) = run.arrays()
for targets, lr in zip(data["targets"], data["lrs"]):
    (w,) = run.push([w - targets[rank]], examples=int(data["examples"][rank]), lr=lr)
run.finish()
"""


def on_servers(workspace, spec):
    """Returns the parameters after two workers have trained synchronously with a server optimizer."""
    np.savez(workspace.path / "data.npz", initial=INITIAL, targets=TARGETS, lrs=LRS, examples=EXAMPLES)
    workspace.train(SCRIPT.format(spec=spec), "--workers 2")
    return workspace.model()["w"]


def mean_gradient(w, step):
    return w - np.average(TARGETS[step], axis=0, weights=EXAMPLES)


# For each server optimizer: its hyperparameters, and the equivalent PyTorch class and arguments.
PYTORCH = {
    "sgd": ("", "SGD", {}),
    "momentum": (",mu=0.8", "SGD", {"momentum": 0.8}),
    "nesterov": (",mu=0.8", "SGD", {"momentum": 0.8, "nesterov": True}),
    "adagrad": (",epsilon=0.01", "Adagrad", {"eps": 0.01}),
    "rmsprop": (",rho=0.95,epsilon=0.01", "RMSprop", {"alpha": 0.95, "eps": 0.01}),
    "adam": (",beta1=0.8,beta2=0.95,epsilon=0.01", "Adam", {"betas": (0.8, 0.95), "eps": 0.01}),
    "adamw": (",beta1=0.8,beta2=0.95,epsilon=0.01", "AdamW", {"betas": (0.8, 0.95), "eps": 0.01}),
}


def pytorch_pair(name, weight_decay):
    """Returns a server optimizer's spec, the equivalent PyTorch optimizer, and its parameter."""
    torch = pytest.importorskip("torch")
    settings, torch_class, options = PYTORCH[name]
    w = torch.tensor(INITIAL, requires_grad=True)
    optimizer = getattr(torch.optim, torch_class)([w], lr=1, weight_decay=weight_decay, **options)
    return f"{name}:weight_decay={weight_decay}{settings}", optimizer, w


@pytest.mark.parametrize("name", PYTORCH)
@pytest.mark.parametrize("weight_decay", [0.1, pytest.param(0, marks=pytest.mark.slow)])
def test_matches_pytorch(workspace, name, weight_decay):
    spec, optimizer, w = pytorch_pair(name, weight_decay)
    for step, lr in enumerate(LRS):
        optimizer.param_groups[0]["lr"] = lr
        w.grad = w.new_tensor(mean_gradient(w.detach().numpy(), step))
        optimizer.step()
    np.testing.assert_allclose(on_servers(workspace, spec), w.detach().numpy(), atol=1e-5, rtol=0)


@pytest.mark.parametrize("name", PYTORCH)
def test_the_pytorch_adapter_selects_the_equivalent_optimizer(name):
    spec, optimizer, w = pytorch_pair(name, weight_decay=0.1)
    from windlass.torch._exchange._optim import server_equivalent

    found, _ = server_equivalent([optimizer], {"w": w})
    assert set(re.split("[:,]", found.spec)) == set(re.split("[:,]", spec))


@pytest.mark.parametrize(
    ("spec", "second_moment"),
    [
        ("fedadagrad:beta1=0.8,tau=0.05", lambda v, square: v + square),
        ("fedadam:beta1=0.8,beta2=0.9,tau=0.05", lambda v, square: 0.9 * v + 0.1 * square),
        ("fedyogi:beta1=0.8,beta2=0.9,tau=0.05", lambda v, square: v - 0.1 * square * np.sign(v - square)),
    ],
    ids=["fedadagrad", "fedadam", "fedyogi"],
)
def test_matches_adaptive_federated_optimization(workspace, spec, second_moment):
    """Reddi et al. 2021, algorithm 2. There is no bias correction, and v starts at tau squared."""
    w, m, v = INITIAL, 0, 0.05**2
    for step, lr in enumerate(LRS):
        delta = -mean_gradient(w, step)
        m, v = 0.8 * m + 0.2 * delta, second_moment(v, delta**2)
        w = w + lr * m / (np.sqrt(v) + 0.05)
    np.testing.assert_allclose(on_servers(workspace, spec), w, atol=1e-5, rtol=0)


def test_matches_delayed_nesterov(workspace):
    """Liu et al. 2024. Each gradient is applied at once, and the momentum once every n updates."""
    w, velocity, gradients = INITIAL, 0, []
    for step, lr in enumerate(LRS):
        gradients.append(mean_gradient(w, step))
        w = w - lr * gradients[-1] / 3
        if len(gradients) == 3:
            velocity, gradients = 0.8 * velocity + np.mean(gradients, axis=0), []
            w = w - lr * 0.8 * velocity
    np.testing.assert_allclose(on_servers(workspace, "delayed:mu=0.8,n=3"), w, atol=1e-5, rtol=0)
