"""What a script does to its parameters after its batches is a part of its update, or else an error."""

import textwrap

import numpy as np
import pytest
from workspace import requires

pytestmark = [requires("torch"), pytest.mark.ci]

SCRIPT = """
import copy, torch, windlass.torch
torch.manual_seed(0)
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 1)
data = torch.utils.data.DataLoader(torch.ones(8, 1), 2)
loader = windlass.torch.join(model, optimizer, data{validate})
for epoch in {loop}(3):
    start = model.weight.item()
    for inputs in loader:
        optimizer.zero_grad()
        (-model(inputs).mean()).backward()
        optimizer.step()
    {edit}
windlass.torch.finish(model)
"""
VALIDATE = ", validate=lambda model: ({'loss': model.weight.item()}, 1)"
# Each step adds 1 to the weight. Worker 0 limits the update of a round to 0.25, and worker 1 to 0.5.
LIMIT = "start + 0.25 * (1 + windlass.rank())"
CLIP = f"model.weight.data.clamp_(max={LIMIT})"
LOAD = f"model.load_state_dict(dict(weight=model.weight.clamp(max={LIMIT})))"
SCALE = "model.weight.data.mul_(0.5)"
SWAP_AND_RESTORE = f"saved = copy.deepcopy(model.state_dict()); {SCALE}; model.load_state_dict(saved)"
FEDAVG = "--mode fedavg --workers 2"

KERAS = """
import keras, numpy as np, windlass.keras
layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
model = keras.Sequential([keras.Input((1,)), layer])
model.compile(keras.optimizers.SGD(1.0), loss=lambda _, output: -output)

class Clip(keras.callbacks.Callback):
    def on_epoch_begin(self, epoch, logs): self.start = model.get_weights()[0]
    def on_epoch_end(self, epoch, logs):
        model.set_weights([np.minimum(model.get_weights()[0], self.start + 0.25)])

x = np.ones((8, 1))
model.fit(x, x, batch_size=2, epochs=3, verbose=0, callbacks=[windlass.keras.Share(), Clip()])
"""
LIGHTNING = """
import lightning, torch, windlass

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
    def training_step(self, inputs, _): return -(self.weight * inputs).mean()
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), 1)
    def on_train_epoch_start(self): self.start = self.weight.item()
    def on_train_epoch_end(self): self.weight.data.clamp_(max=self.start + 0.25)

trainer = lightning.Trainer(max_epochs=3, logger=False, enable_checkpointing=False, enable_progress_bar=False)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(8, 1), 2))
"""


def script(edit, loop="windlass.epochs", validate=""):
    return SCRIPT.format(edit=edit, loop=loop, validate=validate)


def weight_of(workspace, run):
    (weight,) = workspace.model(run).values()
    return weight.item()


def start_site(study, source, flags=""):
    command = study.workspace.write(source)
    command[1:1] = ["-m", "windlass"] * ("lightning" in source)
    server = study.serve(f"{study.describe(*command)} --sites 1 --rounds 3 {flags}")
    study.invite("oslo")
    return server, study.join("oslo", "--", *command)


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(script(CLIP), id="epochs"),
        pytest.param(script(LOAD), id="load"),
        pytest.param(KERAS, id="keras", marks=requires("keras")),
        pytest.param(LIGHTNING, id="lightning", marks=requires("lightning")),
    ],
)
def test_a_site_sends_its_clipped_update(study, source):
    server, site = start_site(study, source)
    assert "warning" not in site.finish().stderr
    server.finish()
    assert weight_of(study.workspace, "study") == 3 * 0.25


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(KERAS, id="keras", marks=[requires("keras"), pytest.mark.slow]),
        pytest.param(LIGHTNING, id="lightning", marks=requires("lightning")),
    ],
)
def test_the_organizer_cannot_make_a_trainer_send_before_its_edit(study, source):
    server, site = start_site(study, source, "--sync-every 3")
    site.finish()
    server.finish()
    assert weight_of(study.workspace, "study") == 3 * 0.25


@pytest.mark.parametrize(
    ("source", "call"),
    [
        pytest.param(script(CLIP), "for epoch in", id="epochs"),
        pytest.param(KERAS, "model.fit(", id="keras", marks=[requires("keras"), pytest.mark.slow]),
        pytest.param(
            LIGHTNING, "trainer.fit(", id="lightning", marks=[requires("lightning"), pytest.mark.slow]
        ),
    ],
)
def test_a_site_whose_rounds_are_within_another_loop_sends_nothing(study, source, call):
    before, _, after = source.partition(call)
    _, site = start_site(study, f"{before}for again in range(2):\n{textwrap.indent(call + after, '    ')}")
    assert "`for again in range(2):`" in site.finish(5).stderr
    assert not study.cohorts()


def test_clipping_after_every_step_relative_to_the_validated_model_bounds_a_longer_round(study):
    validate = ", validate=lambda model: seen.append(model.weight.item()) or ({'loss': 0}, 100)"
    source = script("    model.weight.data.clamp_(max=seen[-1] + 0.25)", validate=validate)
    declared = "import windlass\nwindlass.declare(long_rounds=True)\nseen = []"
    server, site = start_site(study, declared + source.replace("epochs(3)", "epochs(6)"), "--local-epochs 2")
    site.finish()
    server.finish()
    assert weight_of(study.workspace, "study") == 3 * 0.25


def test_the_organizer_cannot_add_up_iterations_that_are_each_within_a_limit(study):
    _, site = start_site(study, script("model.weight.data.clamp_(max=start + 5)"), "--local-epochs 2")
    assert "windlass.declare(long_rounds=True)" in site.finish(5).stderr
    assert not study.cohorts()


def test_a_plain_loop_with_validate_is_refused_with_the_line_to_change(workspace):
    errors = workspace.train(script(CLIP, "range", VALIDATE), FEDAVG, code=5).stderr
    assert "line 9 of" in errors and "to `for epoch in windlass.epochs(3):`" in errors
    assert not workspace.events("closed")


@pytest.mark.slow
def test_a_restarted_site_continues_although_its_initial_weights_are_not_seeded(study):
    crash = "if epoch == 2 and not os.path.exists('killed'): open('killed', 'w'); os.kill(os.getpid(), 9)"
    source = "import os" + script(f"{crash}\n    print(epoch, file=open('epochs', 'a'), flush=True)")
    source = source.replace("torch.manual_seed(0)", "").replace("torch.nn.init.zeros_(model.weight)", "")
    server, site = start_site(study, source)
    site.finish()
    server.finish()
    assert (study.workspace.path / "epochs").read_text().split() == ["0", "1", "2"]


@pytest.mark.parametrize("edit", [CLIP, pytest.param(LOAD, marks=pytest.mark.slow)])
def test_a_rehearsal_that_validates_averages_the_clipped_updates(workspace, edit):
    errors = workspace.train(script(edit, validate=VALIDATE), FEDAVG).stderr
    assert "warning" not in errors
    assert weight_of(workspace, "run") == 3 * np.mean([0.25, 0.5])


@pytest.mark.first(1)
@pytest.mark.parametrize("edit", [CLIP, LOAD, f"if windlass.rank() == 0: {SCALE}"])
def test_a_late_edit_that_differs_between_workers_is_an_error(workspace, edit):
    errors = workspace.train(script(edit), FEDAVG, code=5).stderr
    assert "had already been sent" in errors and "pass validate=" in errors


@pytest.mark.parametrize(("edit", "weight"), [(SCALE, 1.75), (SWAP_AND_RESTORE, 6)])
def test_other_scripts_edit_the_global_model(workspace, edit, weight):
    assert "warning" not in workspace.train(script(edit), FEDAVG).stderr
    assert weight_of(workspace, "run") == weight
