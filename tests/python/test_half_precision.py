"""A bfloat16 or float16 tensor takes two bytes on the wire, and the servers still sum in float32."""

import tomllib

import numpy as np
import pytest
import ranks
from studies import finish
from workspace import requires

pytestmark = pytest.mark.ci

F32 = "--push-codec f32 --pull-codec f32"
# The model has 2 + 2 + 4 bytes for every 12 of float32. Random data keeps zeros from saving bytes.
MIXED = """
import torch
torch.manual_seed(0)
dtypes = torch.bfloat16, torch.float16, torch.float32
class Mixed(torch.nn.ModuleList):
    def forward(self, x):
        return sum(layer(x.to(layer.weight.dtype)).float().square().mean() for layer in self)
model = Mixed(torch.nn.Linear(100, 200, dtype=dtype) for dtype in dtypes)
optimizer, data = torch.optim.SGD(model.parameters(), 0.5), torch.randn(80, 100)
"""
JOINED = f"""{MIXED}
import windlass.torch
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(data, 8))
for _ in windlass.epochs(6):
    for x in loader:
        optimizer.zero_grad()
        model(x).backward()
        optimizer.step()
"""
WRAPPED = f"""{MIXED}
dist.init_process_group("gloo")
wrapped = DDP(model)
for x in data[rank::2].repeat(6, 1).split(8):
    optimizer.zero_grad()
    wrapped(x).backward()
    optimizer.step()
"""


def shares_of_bytes(workspace):
    """The bytes of the default run, up and down, relative to those with float32 on the wire."""
    own, full = workspace.summary(), workspace.summary("f32")
    return [own[key] / full[key] for key in ("wire_bytes_up", "wire_bytes_down")]


def codecs(workspace):
    planned = tomllib.loads((workspace.path / "run/plan.toml").read_text()).get("codecs", {})
    return {planned.get(direction, "f32") for direction in ("push", "pull")}


def loss(workspace, run):
    parameters = pytest.importorskip("safetensors.torch").load_file(
        workspace.path / run / "model.safetensors"
    )
    return sum(float(tensor.float().square().sum()) for tensor in parameters.values())


@requires("torch")
@pytest.mark.parametrize(
    "flags",
    [
        "--mode sync",
        pytest.param("--mode async --simulate --step-time const:1ms", marks=pytest.mark.slow),
        pytest.param("--mode fedavg", marks=pytest.mark.slow),
        *(
            pytest.param(f"--mode {mode}", marks=pytest.mark.slow)
            for mode in ("diloco --sync-every 2", "fedbuff")
        ),
    ],
)
def test_each_tensor_of_a_mixed_model_travels_in_its_own_type(workspace, flags):
    # DiLoCo sends int8 by default.
    workspace.train(
        JOINED, f"--workers 2 {flags}" + " --push-codec native --pull-codec native" * ("diloco" in flags)
    )
    workspace.train(JOINED, f"--workers 2 {flags} {F32}", run="f32")
    assert all(0.55 < share < 0.75 for share in shares_of_bytes(workspace))
    if flags == "--mode sync":
        # The gradients have those types already, and the workers round the mean to them.
        files = [(workspace.path / run / "model.safetensors").read_bytes() for run in ("run", "f32")]
        assert files[0] == files[1]
    elif "fedbuff" not in flags:
        assert loss(workspace, "run") == pytest.approx(loss(workspace, "f32"), rel=0.01)


@pytest.mark.slow
@requires("torch")
def test_an_unchanged_ddp_script_pushes_its_own_types_in_async(workspace):
    script = ranks.write(workspace, WRAPPED)
    ranks.start(workspace, f"--workers 2 --mode async {F32}", script).finish()
    (workspace.path / "run").rename(workspace.path / "f32")
    ranks.start(workspace, "--workers 2 --mode async", script).finish()
    assert all(0.55 < share < 0.75 for share in shares_of_bytes(workspace))


@requires("torch")
def test_the_final_model_reaches_the_workers_in_their_own_type(workspace):
    source = """
    import torch, windlass.torch
    torch.manual_seed(0)
    model = torch.nn.Linear(1000, 700, bias=False).bfloat16()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    windlass.torch.join(model, optimizer)
    model(torch.randn(2, 1000).bfloat16()).sum().backward()
    optimizer.step()
    windlass.torch.finish(model)
    model.weight.detach().float().numpy().tofile(f"weight-{windlass.rank()}")
    """
    workspace.train(source, "--workers 2 --mode fedavg --sync-every 1")
    saved = pytest.importorskip("torch").tensor(workspace.model()["weight"]).bfloat16().float().ravel()
    for rank in range(2):
        np.testing.assert_array_equal(np.fromfile(workspace.path / f"weight-{rank}", np.float32), saved)
    # Each worker receives the initial model, at most one pull after its push, and the final model.
    assert workspace.summary()["wire_bytes_down"] < 2 * 3.2 * 2 * 700_000


@pytest.mark.slow
@requires("torch")
def test_a_second_node_joins_with_the_default_codec(workspace):
    finish(*workspace.join(JOINED))
    assert codecs(workspace) == {"native"}


@requires("torch")
def test_a_model_that_is_widened_after_joining_may_be_evaluated_but_not_trained(workspace):
    source = """
    import torch, windlass.torch
    model = torch.nn.Linear(4, 4).bfloat16()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(torch.ones(4, 4)))
    for epoch in windlass.epochs(3):
        for x in loader:
            optimizer.zero_grad()
            model(x.to(model.weight.dtype)).sum().backward()
            optimizer.step()
        print("evaluated", epoch, model.float()(x).dtype)
        if epoch == 0:
            model.bfloat16()
    """
    done = workspace.train(source, "--workers 1 --mode fedavg", code=None)
    assert done.returncode and "weight is trained as float32, but the run sends it as bfloat16" in done.stderr
    assert "evaluated 1" in done.stdout and "evaluated 2" not in done.stdout


@pytest.mark.slow
@requires("jax")
def test_gradients_of_different_types_are_rejected_by_name(workspace):
    source = """
    import numpy as np, windlass.jax
    share = windlass.jax.join({"w": np.zeros(100, np.float16)})
    windlass.jax.average({"w": np.ones(100, [np.float16, np.float32][windlass.rank()])}, examples=1)
    share(share.params, examples=1)
    """
    done = workspace.train(source, "--workers 2", code=None)
    assert done.returncode and "types [Float16]" in done.stderr and "types [Float32]" in done.stderr


@requires("torch")
def test_a_model_under_autocast_stays_float32(workspace):
    source = """
    import torch, windlass.torch
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with torch.autocast("cpu", torch.bfloat16):
        windlass.torch.join(model, optimizer)
        model(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    """
    workspace.train(source, "--workers 1 --mode async")
    assert codecs(workspace) == {"f32"}


def test_updates_that_are_too_small_for_a_parameter_add_up(workspace):
    # One client in eight takes the smallest possible step, so a round's mean alone would round to nothing.
    source = """
    import numpy as np, windlass
    def fit(parameters, config):
        step = np.float16(2**-10 if config["client"] == 0 else 0)
        return [parameters[0] + step], 1, {}
    (final,) = windlass.train_clients(fit, [np.ones(5000, np.float16)], clients=8, rounds=16)
    print("FINAL", final.dtype, np.unique(final).item())
    """
    done = workspace.train(source, "--mode fedavg --workers 2")
    assert f"FINAL float16 {1 + 2 * 2**-10}" in done.stdout
    assert workspace.summary()["wire_bytes_up"] < 2.5 * 5000 * 8 * 16


@requires("jax")
def test_jax_averages_bfloat16_gradients_in_two_bytes(workspace):
    source = """
    import jax, numpy as np, windlass.jax
    share = windlass.jax.join({"w": jax.numpy.zeros(20_000, "bfloat16")})
    params, gradient = share.params, np.full(20_000, 1 + 2 * windlass.rank())
    for _ in range(50):
        mean = windlass.jax.average({"w": jax.numpy.asarray(gradient, "bfloat16")}, examples=1)
        params = share({"w": params["w"] - mean["w"]}, examples=1)
    print("FINAL", np.unique(np.asarray(share.finish(params)["w"], float)))
    """
    assert "FINAL [-100.]" in workspace.train(source, "--workers 2").stdout
    np.testing.assert_allclose(workspace.summary()["wire_bytes_up"], 2 * 20_000 * 2 * 50, rtol=0.15)
