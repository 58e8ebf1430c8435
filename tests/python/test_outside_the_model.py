"""What a PyTorch script trains besides the tensors of the model that it passes to `join`."""

import numpy as np
from safetensors.numpy import load_file
from studies import finish
from workspace import requires

pytestmark = requires("torch")

WITH_HEAD = """
import torch, windlass.torch
torch.manual_seed(0)
body, head = torch.nn.Linear(2, 2), torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD([*body.parameters(), *head.parameters()], 0.1)
loader = windlass.torch.join(body, optimizer, torch.utils.data.DataLoader(torch.randn(40, 2), 20))
for _ in windlass.epochs(2):
    for x in loader:
        optimizer.zero_grad()
        head(body(x)).square().mean().backward()
        optimizer.step()
windlass.torch.finish(body)
torch.save([p.detach() for p in (*body.parameters(), *head.parameters())], "trained.pt")
"""


def test_a_site_keeps_the_parameters_that_were_left_out_of_join(study):
    import torch

    workspace, script = study.workspace, study.workspace.write(WITH_HEAD)
    workspace.run(*script)
    expected = torch.load(workspace.path / "trained.pt")
    study.serve(f"{study.describe(*script)} --sites 1 --rounds 2")
    study.invite("s0")
    finish(study.join("s0", "--", *script), study.server)
    for file in "first.safetensors", "study/model.safetensors":
        assert set(load_file(workspace.path / file)) - {"windlass.state"} == {"weight", "bias"}
    torch.testing.assert_close(torch.load(workspace.path / "trained.pt"), expected)


# The extra state scales the loss, and differs between the workers.
WITH_EXTRA_STATE = """
import os, pathlib, sys, torch, windlass.torch
class Scale(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.state = {{"calls": 0, "total": torch.zeros(())}}
    def forward(self, x):
        self.state = {{"calls": self.state["calls"] + 1, "total": self.state["total"] + x.detach().mean()}}
        return x * (1 + self.state["total"].sin()) / self.state["calls"]
    def get_extra_state(self):
        return {saved}
    def set_extra_state(self, state):
        self.state = state
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(2, 1), Scale())
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(torch.randn(16, 2), 4))
for epoch in windlass.epochs(6):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    if epoch == 4 and windlass.rank() == 0 and not pathlib.Path("killed").exists():
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), 9)
    print("epoch", epoch, flush=True)
"""


def test_a_restart_restores_the_extra_state_of_each_worker(workspace):
    script, flags = WITH_EXTRA_STATE.format(saved="self.state"), "--workers 2 --checkpoint-every 2steps"
    killed = workspace.train(script, flags)
    assert killed.stdout.count("epoch 0") == 1 and "extra state" not in killed.stderr
    workspace.train(script, flags, run="undisturbed")
    for name, expected in workspace.model("undisturbed").items():
        np.testing.assert_array_equal(workspace.model()[name], expected)


def test_extra_state_that_cannot_be_saved_does_not_prevent_checkpoints(workspace):
    (workspace.path / "killed").touch()
    errors = workspace.train(WITH_EXTRA_STATE.format(saved="object()"), "--workers 2").stderr
    assert "the extra state of Scale cannot be saved" in errors and errors.count("warning:") == 1
