"""In sync, ranks that train separate models fail the run, however little the others communicate."""

import pytest
import ranks
from workspace import requires

pytestmark = requires("torch")

# The ranks have different data, and different initial weights unless the setup seeds them.
SCRIPT = """
dist.init_process_group("gloo")
x = torch.randn(4, 6, generator=torch.Generator().manual_seed(rank))
model = nn.Linear(6, 2)
loss_of = lambda: model(x).square().mean()
before_step = after_step = lambda: None
steps = 5
def average(tensors):
    for tensor in tensors:
        dist.all_reduce(tensor, dist.ReduceOp.AVG)
{setup}
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(steps):
    optimizer.zero_grad()
    (loss := loss_of()).backward()
    before_step()
    optimizer.step()
    after_step()
{end}
"""
METRICS = """
for parameter in model.parameters():
    dist.broadcast(parameter.data, 0)
def after_step():
    average([loss, torch.tensor([1.0, 2.0, 3.0])])
    dist.barrier()
"""
SAME_CHECKPOINT = "model.load_state_dict({k: torch.zeros_like(t) for k, t in model.state_dict().items()})"
SEPARATE = {
    "no calls": ("", ""),
    "only metrics": (METRICS, SAME_CHECKPOINT),
    "bypassed wrapper": ("wrapper = DDP(model)", ""),
}
TENSOR_PARALLEL = """
class Sum(torch.autograd.Function):
    @staticmethod
    def forward(_, part):
        dist.all_reduce(total := part.clone())
        return total
    backward = staticmethod(lambda _, gradient: gradient)
loss_of = lambda: Sum.apply(model(x).sum(1)).square().mean()
"""
PIPELINE = """
def loss_of():
    if rank == 0:
        dist.send((hidden := model(x).sum(1)).detach(), 1)
        dist.recv(gradient := torch.empty(4), 1)
        return hidden @ gradient
    dist.recv(hidden := torch.empty(4), 0)
    loss = (model(x).sum(1) + hidden.requires_grad_()).square().mean()
    dist.send(torch.autograd.grad(loss, hidden, retain_graph=True)[0], 0)
    return loss
"""
CORRECT = {
    "reduced by hand": ("before_step = lambda: average(p.grad for p in model.parameters())", ""),
    "one number reduced by hand": (
        "model, x = nn.Linear(1, 1), x[:, :1]\n"
        "before_step = lambda: average(p.grad.view(()) for p in model.parameters())",
        "",
    ),
    "averaged now and then": (
        "after_step = lambda: step == 2 and average(p.data for p in model.parameters())",
        "",
    ),
    "gathered at the end": ("", "dist.all_gather_object([None] * size, model.state_dict())"),
    "tensor parallel": (TENSOR_PARALLEL, ""),
    "pipeline of equal stages": (PIPELINE, ""),
    "same model": ("torch.manual_seed(0)\nmodel, x = nn.Linear(6, 2), torch.ones(4, 6)", ""),
    "only rank 0 trains": ("steps *= rank == 0", ""),
    "only evaluates": ("steps = 0", "average([loss_of().detach()])"),
}


@pytest.mark.first(1)
@pytest.mark.parametrize("case", SEPARATE)
def test_ranks_that_never_exchange_gradients_fail(workspace, case):
    setup, end = SEPARATE[case]
    errors = ranks.train(workspace, SCRIPT.format(setup=setup, end=end), code=5).stderr
    assert "never exchanged" in errors and "DistributedDataParallel" in errors
    assert not (workspace.path / "run/model.safetensors").exists()


@pytest.mark.first(3)
@pytest.mark.parametrize("case", CORRECT)
def test_other_ways_to_train_one_model_succeed(workspace, case):
    setup, end = CORRECT[case]
    assert "warning" not in ranks.train(workspace, SCRIPT.format(setup=setup, end=end)).stderr
