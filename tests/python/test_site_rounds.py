"""However its loops are written, a site sends no update beyond its script's limit, under any flags."""

import itertools
import json
import random
from typing import NamedTuple

import numpy as np
import pytest
from workspace import requires

pytestmark = pytest.mark.ci

LIMIT, ROUNDS, BATCHES = 0.01, 3, 4
# With this learning rate, the change of one epoch is just within the limit, and that of two is not.
SMALL_LR = 0.003
SETTINGS = ["", "--local-epochs 2", "--sync-every 3", "--sync-every 6", "--mode fedbuff --buffer 1"]
OUTER = {
    "epochs": "for epoch in windlass.epochs(20):",
    "steps": "for epoch in windlass.steps(20):",
    "range": "for epoch in range(20):",
    "while": "epoch = -1\nwhile (epoch := epoch + 1) < 20:",
}
INNER = {1: ["if True:", "for phase in ['train']:"], 2: ["for _ in range(2):", "for _ in iter('ab'):"]}

# With one site, each global model that `validate` gets differs from the previous one by the site's update.
COMMON = f"""
import json, os, sys, numpy as np, windlass
if "traced" in sys.argv:
    def trace(frame, event, argument):
        return trace if frame.f_code.co_filename == __file__ else None
    sys.settrace(trace)
    sys._getframe().f_trace = trace
x = np.random.default_rng(0).normal(size=({BATCHES}, 8, 5)).astype(np.float32)
def record(w):
    print(json.dumps(w.tolist()), file=open(sys.argv[1] + ".jsonl", "a"), flush=True)
    return {{"loss": 0}}, 100
def limited(w, start):
    norm = float(((w - start) ** 2).sum() ** 0.5)
    return w if norm <= {LIMIT} else start + (w - start) * ({LIMIT} / norm)
"""
TORCH = """
import torch, windlass.torch
model = torch.nn.Linear(5, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), {lr})
data = torch.utils.data.DataLoader(torch.tensor(x).flatten(0, 1), 8)
loader = windlass.torch.join(model, optimizer, data, validate=lambda model: record(model.weight[0]))
{outer}
    start = model.weight.detach().clone()
    {inner}
        for a in {batches}:
            optimizer.zero_grad()
            (model(a) - 1).square().mean().backward()
            optimizer.step()
    {leave}
    {edit}
"""
ARRAYS = """
run = windlass.join({{"w": np.zeros(5, np.float32)}}, examples=32, validate=lambda arrays: record(arrays[0]))
(w,) = run.arrays()
{outer}
    start = w.copy()
    {inner}
        for a in x:
            (w,) = run.share([w - {lr} * a.T @ (a @ w - 1) / 8], examples=8)
    {leave}
    {edit}
"""
EDITS = {
    "torch": [
        "model.weight.data = limited(model.weight.data, start)",
        "model.load_state_dict({'weight': limited(model.weight.detach(), start)})",
    ],
    "arrays": ["(w,) = run.end_round([limited(w, start)])"] * 3
    + ["w = limited(w, start)", "w[:] = limited(w, start)"],
}


class Script(NamedTuple):
    source: str
    # Whether it says where its rounds end, and whether it completes them all.
    is_explicit: bool
    is_complete: bool
    # Whether one iteration alone reaches the limit.
    is_clipped: bool


def draw_script(kind, rng, is_clipped):
    outer = rng.choices(list(OUTER), [6, 2, 1, 1])[0]
    local_epochs, edit, leaves = rng.choice([1, 2]), rng.choice(EDITS[kind]), rng.random() < 0.2
    source = (TORCH if kind == "torch" else ARRAYS).format(
        outer=OUTER[outer],
        inner=rng.choice(INNER[local_epochs]),
        batches=rng.choice(["loader", "loader", "torch.tensor(x)"]),
        leave="if epoch == 1: break" if leaves else "",
        edit=edit,
        lr=0.1 if is_clipped else SMALL_LR / local_epochs,
    )
    is_explicit = outer in ("epochs", "steps") and (kind == "torch" or "end_round" in edit)
    return Script(COMMON + source, is_explicit, not leaves, is_clipped)


def models_of(study, script, flags, name):
    """Runs a study with one site. Returns its exit code and output, and the global models that it has got."""
    command = [*study.workspace.write(script.source), name]
    study.name = name
    server = study.serve(f"{study.describe(*command)} --sites 1 --rounds {ROUNDS} {flags}")
    study.invite(f"{name}-site")
    site = study.join(f"{name}-site", "--restarts", "0", "--", *command)
    site.until(lambda: site.poll() is not None or "out-of-epochs" in site.output)
    code = site.poll()
    site.stop()
    server.stop()
    lines = (study.workspace.path / f"{name}.jsonl").read_text().splitlines()
    # The site validates the final model once more, unless it has been stopped by then.
    return code, site.output, np.array([json.loads(line) for line, _ in itertools.groupby(lines)])


def cases():
    for seed, kind, flags in itertools.product(range(12), ["torch", "arrays"], SETTINGS):
        is_in_ci = seed == 0 and (kind == "torch" or flags in SETTINGS[:2])
        marks = [requires("torch")] * (kind == "torch") + [pytest.mark.slow] * (not is_in_ci)
        yield pytest.param(kind, flags, seed, marks=marks, id=f"{kind}-{flags.replace(' ', '')}-{seed}")


@pytest.mark.first(2)
@pytest.mark.parametrize(("kind", "flags", "seed"), list(cases()))
def test_every_update_is_within_the_limit_or_nothing_is_sent(study, kind, flags, seed):
    script = draw_script(kind, random.Random(f"{kind} {flags} {seed}"), is_clipped=seed % 3 != 1)
    code, output, models = models_of(study, script, flags, "plain")
    norms = np.linalg.norm(np.diff(models, axis=0), axis=1)
    assert (norms <= LIMIT * 1.001).all(), script.source
    if code == 5:
        assert not norms.any() and "hint:" in output, script.source
        # Only a round of several iterations is a reason to refuse such a script.
        assert not script.is_explicit or "several iterations" in output, output
        assert not script.is_explicit or flags in SETTINGS[1:4] or ".steps(" in script.source, output
        return
    assert script.is_explicit, script.source
    sent = np.isclose(norms, LIMIT, rtol=1e-3) if script.is_clipped else norms > 0
    assert sent.sum() == (ROUNDS if script.is_complete else 1), output
    if seed or not flags:
        np.testing.assert_array_equal(models_of(study, script, flags, "traced")[2], models)
