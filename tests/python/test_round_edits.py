"""A script that edits its parameters between rounds learns that its update was already sent."""

import pytest
from studies import Study
from workspace import requires

pytestmark = [requires("torch"), pytest.mark.ci]

SCRIPT = """
import copy, torch, windlass.torch
torch.manual_seed(0)
# This layer changes its own weights in the forward pass.
model = torch.nn.Embedding(8, 2, max_norm=0.5)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = windlass.torch.join(model, optimizer, torch.utils.data.DataLoader(range(8), 2))
for epoch in windlass.epochs(3):
    for ids in loader:
        optimizer.zero_grad()
        model(ids).sum().backward()
        optimizer.step()
    {}
windlass.torch.finish(model)
"""
SCALE = "model.weight.data.mul_(0.5)"
LOAD_OWN = "model.load_state_dict({'weight': model.weight * windlass.rank()})"
SWAP_AND_RESTORE = f"saved = copy.deepcopy(model.state_dict()); {SCALE}; model.load_state_dict(saved)"


@pytest.mark.parametrize(
    ("edit", "is_late", "differs"),
    [(SCALE, True, False), (LOAD_OWN, True, True), (SWAP_AND_RESTORE, False, False)],
)
def test_a_rehearsal_warns_only_about_lasting_changes(workspace, edit, is_late, differs):
    errors = workspace.train(SCRIPT.format(edit), "--mode fedavg --workers 2").stderr
    assert ("[update-already-sent]" in errors, "[different-weights]" in errors) == (is_late, differs)


def test_a_site_warns_even_in_a_study_of_one_round(workspace):
    study, command = Study(workspace), workspace.write(SCRIPT.format(SCALE))
    study.serve(f"{study.describe(*command)} --sites 1 --rounds 1")
    study.invite("oslo")
    assert "train_clients" in study.join("oslo", "--", *command).finish().stderr
