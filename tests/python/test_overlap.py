"""Gradients that are exchanged during the backward pass, compared with one process that averages them."""

import pytest
from workspace import requires

pytestmark = requires("torch")

# Every variant trains under Windlass and then alone, on the batches of both workers.
VARIANTS = """
import torch, windlass, windlass.torch
from torch import nn
from torch.utils.checkpoint import checkpoint

class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.c = (nn.Linear(400, 400) for _ in range(3))
    def forward(self, x, step):
        return self.c(self.b(self.a(x).tanh()).tanh())

class Aliased(Plain):
    # Autograd gives both parameters views of one gradient, which the earlier layers also read.
    def __init__(self):
        super().__init__()
        self.q, self.r = nn.Parameter(torch.zeros(1600)), nn.Parameter(torch.zeros(1600))
    def forward(self, x, step):
        return super().forward(x, step) + self.q.view(4, 400) + self.r.view(4, 400)

class Reentrant(Plain):
    def forward(self, x, step):
        x = checkpoint(self.c, self.a(x).tanh(), use_reentrant=True)
        return checkpoint(self.c, self.b(x).tanh(), use_reentrant=True)

class Skipping(Plain):
    def forward(self, x, step):
        x = self.a(x).tanh()
        x = self.b(x) if x.sum() > 0 else x
        return self.c(x) if step % 2 else x

class LateReentrant(Plain):
    # The last layer is unused at first, and then hidden from the graph.
    def forward(self, x, step):
        x = self.b(self.a(x).tanh())
        return self.b(checkpoint(self.c, x, use_reentrant=True)) if step > 2 else x

class Transposed(Plain):
    def __init__(self):
        super().__init__()
        self.c.weight = nn.Parameter(self.c.weight.detach().t())

class Hooked(Plain):
    def __init__(self):
        super().__init__()
        self.c.weight.register_post_accumulate_grad_hook(self.halve)
    def halve(self, parameter):
        parameter.grad.data.mul_(0.5)

class Logging(Plain):
    def __init__(self):
        super().__init__()
        self.a.weight.register_hook(lambda gradient: windlass.log(norm=float(gradient.norm())))

def train(kind, ranks, micro_batches):
    torch.manual_seed(0)
    model = kind()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
    if len(ranks) == 1:
        windlass.torch.join(model, optimizer)
    for step in range(5):
        # PyTorch itself would add twice to aliased gradients that are retained.
        optimizer.zero_grad(set_to_none=step != 3 or kind is Aliased)
        for part in range(micro_batches):
            draw = lambda rank: torch.Generator().manual_seed(100 * step + 10 * part + rank)
            batches = [torch.randn(4, 400, generator=draw(rank)) for rank in ranks]
            (sum(model(x, step).square().mean() for x in batches) / len(ranks)).backward()
        optimizer.step()
    model(batches[0], step).sum().backward()
    if len(ranks) == 1:
        windlass.torch.finish(model)
    return torch.cat([p.detach().flatten() for p in model.parameters()])

kinds = Plain, Aliased, Reentrant, Skipping, LateReentrant, Transposed, Hooked, Logging
for kind, micro_batches in [(Plain, 2), *((kind, 1) for kind in kinds), (Skipping, 2)]:
    found, expected = (train(kind, ranks, micro_batches) for ranks in ([windlass.rank()], [0, 1]))
    torch.testing.assert_close(found, expected, atol=2e-6, rtol=0, msg=lambda text: f"{kind}: {text}")
"""

# The body of the loop is appended.
LOOP = """
import time, torch, windlass, windlass.torch
from torch import nn
torch.manual_seed(0)
first, last = model = nn.Sequential(nn.Linear(600, 600), nn.Linear(600, 600))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
windlass.torch.join(model, optimizer)
for step in range(4):
    # Older versions still share a new gradient's memory during its hook, so its mean arrives in a copy.
    optimizer.zero_grad(set_to_none=torch.__version__ >= "2.13")
    hidden = first(torch.randn(4, 600, generator=torch.Generator().manual_seed(2 * step + windlass.rank())))
"""
STEP = """
    last(hidden).square().mean().backward()
    optimizer.step()
"""
# The bias of the last layer is the first gradient. Its mean is the mean of the workers' factors.
WATCHED = """
    gradient = lambda: {gradient}
    def wait_for_mean(_):
        deadline = time.monotonic() + {seconds}
        while gradient()[0] != 6 and time.monotonic() < deadline:
            time.sleep(0.01)
        # With two arguments, the launcher's warning could appear between them in the log.
        print("during the backward pass: " + str(float(gradient()[0])))
    if step == 3:
        hidden.register_hook(wait_for_mean)
    (last(hidden).sum() * (1 + windlass.rank())).backward()
"""
# Windlass notices only the first way to read a gradient.
READ, UNNOTICED = "last.bias.grad", "torch.Tensor.grad.__get__(last.bias)"


def test_unusual_backward_passes_match_one_process(workspace):
    workspace.train(VARIANTS, "--workers 2")


@pytest.mark.parametrize(("flags", "seconds", "gradient"), [("", 100, 6.0), ("--no-overlap", 0.5, 4.0)])
def test_a_mean_arrives_during_the_backward_pass(workspace, flags, seconds, gradient):
    workspace.train(LOOP + WATCHED.format(seconds=seconds, gradient=UNNOTICED), f"--workers 2 {flags}")
    assert f"during the backward pass: {gradient}" in workspace.log(0)


def test_a_hook_that_reads_a_gradient_while_it_is_averaged_fails_the_run(workspace):
    script = LOOP + WATCHED.format(seconds=0, gradient=READ)
    errors = workspace.train(script, "--workers 2", code=5).stderr
    assert "a hook read the gradient of 1.bias" in errors and "--no-overlap" in errors
    workspace.train(script, "--workers 2 --no-overlap", run="later")
    assert "during the backward pass: 4.0" in workspace.log(0, "later")


def test_a_hook_that_always_reads_a_gradient_turns_overlap_off(workspace):
    done = workspace.train(
        LOOP + WATCHED.format(seconds=0.3, gradient=READ).replace("step == 3", "True"), "--workers 2"
    )
    assert workspace.log(0).count("during the backward pass: 4.0") == 4 and "warning" not in done.stderr


@pytest.mark.slow
def test_an_unused_parameter_does_not_hold_back_the_others(workspace):
    loop = LOOP.replace("optimizer =", "last.unused = nn.Parameter(torch.ones(1 << 17))\noptimizer =")
    workspace.train(
        loop + WATCHED.format(seconds=30, gradient=UNNOTICED) + "assert last.unused.grad is None",
        "--workers 2",
    )
    assert "during the backward pass: 6.0" in workspace.log(0)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["int8", "topk:0.01"])
def test_overlap_does_not_change_the_result(workspace, codec):
    for run, flag in ("run", ""), ("later", "--no-overlap"):
        workspace.train(LOOP + STEP, f"--workers 2 --push-codec {codec} {flag}", run=run)
    first, second = ((workspace.path / run / "model.safetensors").read_bytes() for run in ("run", "later"))
    assert first == second


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hook", "message"),
    [
        ("last.bias.grad.zero_().sum() * gradient", "the gradient of 1.bias changed during backward()"),
        ("1 / 0", "a backward pass that sends its gradients has not returned"),
    ],
    ids=["edit", "exception"],
)
def test_a_backward_pass_that_cannot_be_overlapped_is_an_error(workspace, hook, message):
    body = f"""
    if step == 2:
        hidden.register_hook(lambda gradient: {hook})
    try:
        last(hidden).square().mean().backward()
    except ZeroDivisionError:
        continue
    optimizer.step()
"""
    stderr = workspace.train(LOOP + body, "--workers 2", code=5).stderr
    assert message in stderr and "--no-overlap" in stderr
    workspace.train(LOOP + body, "--workers 2 --no-overlap", run="later")
