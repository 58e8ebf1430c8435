"""What a script validates and saves after its last step is the run's model, in every framework."""

import numpy as np
import pytest
from workspace import requires

pytestmark = pytest.mark.ci
slow = pytest.mark.slow

# Each of the 24 examples has its own weight, which grows by 1 with each epoch. The second worker is slow.
COMMON = """
import json, sys, time, numpy as np, windlass
def pause():
    time.sleep(0.02 * windlass.rank())
def save(weights):
    if windlass.rank() == 0:
        with open("seen.json", "w") as file:
            json.dump(np.ravel(weights).tolist(), file)
"""
TORCH = """
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
data, sampler = torch.eye(24), None
model = net = torch.nn.Linear(24, 1, bias=False)
torch.nn.init.zeros_(net.weight)
if "ddp" in sys.argv:
    dist.init_process_group("gloo")
    model, sampler = torch.nn.parallel.DistributedDataParallel(net), DistributedSampler(data)
optimizer = torch.optim.SGD(net.parameters(), lr=1)
def step(inputs):
    pause()
    optimizer.zero_grad()
    (-model(inputs).sum()).backward()
    optimizer.step()
"""
EPOCHS = """
loader = DataLoader(data, batch_size=2, sampler=sampler)
for epoch in range(1, 3):
    for inputs in loader:
        step(inputs)
save(net.weight.detach())
"""
STEPS = """
for number in windlass.steps(12):
    step(data[windlass.rank() :: 2].view(6, 2, 24)[number % 6])
save(net.weight.detach())
"""
STATED = EPOCHS.replace("range(1, 3)", "windlass.epochs(2)")
STOPPED = STATED.replace("epochs(2)", "epochs(9)").replace("save(", "    if epoch == 1: break\nsave(")
WHILE = EPOCHS.replace("for epoch in range(1, 3):", "epochs = [1, 2]\nwhile epochs and epochs.pop():")
KERAS = """
import keras, windlass.keras
layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
model = keras.Sequential([keras.Input([24]), layer])
model.compile(keras.optimizers.SGD(2.0), lambda _, output: -output)
hooks = keras.callbacks.LambdaCallback(
    on_train_batch_end=lambda *_, **__: pause(),
    on_epoch_end=lambda *_, **__: save(model.get_weights()[0])
)
x, y = windlass.shard(np.eye(24), np.zeros(24))
model.fit(x, y, batch_size=2, epochs=2, verbose=0, callbacks=[windlass.keras.Share(), hooks])
"""
JAX = """
import jax.numpy as jnp, windlass.jax
batches = windlass.shard(np.eye(24, dtype=np.float32)).reshape(6, 2, 24)
share = windlass.jax.join({"weight": jnp.zeros(24)})
params = share.params
for epoch in windlass.epochs(2):
    for batch in share.batches(batches):
        pause()
        params = share({"weight": params["weight"] + batch.sum(0)}, examples=2)
save(params["weight"])
"""
TRANSFORMERS = """
import torch, transformers
class Model(torch.nn.Linear):
    def forward(self, x, labels, **kwargs):
        pause()
        return {"loss": -super().forward(x).sum() * 2 / kwargs["num_items_in_batch"]}
class Save(transformers.TrainerCallback):
    def on_epoch_end(self, *_, **__):
        save(model.weight.detach())
model = Model(24, 1, bias=False)
torch.nn.init.zeros_(model.weight)
settings = transformers.TrainingArguments(
    "out", use_cpu=True, num_train_epochs=2, per_device_train_batch_size=2, save_strategy="no",
    logging_steps=1, optim="sgd", learning_rate=1, lr_scheduler_type="constant", max_grad_norm=0,
)
rows = [{"x": row, "labels": 0} for row in torch.eye(24)]
transformers.Trainer(model, settings, train_dataset=rows, callbacks=[Save()]).train()
"""
LIGHTNING = """
import lightning, torch
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(24))
    def training_step(self, batch):
        pause()
        self.log("rank", float(self.global_rank), sync_dist=True, on_step=True, on_epoch=True)
        if "calls" in sys.argv:
            assert self.all_gather(self.global_rank).tolist() == [0, 1]
        return -(batch @ self.weight).sum()
    def on_train_epoch_end(self):
        assert self.trainer.callback_metrics["rank_epoch"] == 0.5
        save(self.weight.detach())
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1)
trainer = lightning.Trainer(
    devices=2, strategy="ddp", max_epochs=2, max_time="00:01:00:00", logger=False, enable_checkpointing=False
)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.eye(24), batch_size=2))
"""
# With this, the outer step adds up the two updates, like async.
DILOCO = "--mode diloco --optimizer sgd --lr 2"
ASYNC = "--mode async --staleness-scaling none"


def train(workspace, flags, source, *arguments):
    python, script = workspace.write(COMMON + source)
    command = f"windlass train --workers 2 --run-dir run {flags} --".split()
    workspace.run(*command, python, "-m", "windlass", script, *arguments, env={"KERAS_BACKEND": "jax"})


def assert_saved_model_is_final(workspace):
    (final,) = workspace.model().values()
    assert workspace.json("seen.json") == final.ravel().tolist() == [2] * 24


def coupled_steps(workspace):
    (finished,) = (event for event in workspace.events("milestone") if event["reached"] == "finished")
    return finished["coupled_steps"], finished["steps"]


@pytest.mark.first(3)
@requires("torch")
@pytest.mark.parametrize(
    ("flags", "loop", "form", "pushes"),
    [
        (f"{DILOCO} --sync-every 5", WHILE, "plain", 8),
        (f"{DILOCO} --sync-every 5", STATED, "plain", 6),
        (f"{DILOCO} --sync-every 5", STOPPED, "plain", 6),
        (f"{DILOCO} --sync-every 5", EPOCHS, "ddp", 8),
        (f"{ASYNC} --sync-every 5", STEPS, "ddp", 6),
        pytest.param(f"{DILOCO} --sync-every 5", STATED, "ddp", 6, marks=slow),
        pytest.param(f"{DILOCO} --sync-every 5", STOPPED, "ddp", 6, marks=slow),
        ("--mode async", STEPS, "plain", 24),
        pytest.param(f"{DILOCO} --sync-every 5", STEPS, "plain", 6, marks=slow),
        pytest.param("--mode async --membership elastic", EPOCHS, "plain", 24, marks=slow),
        pytest.param(f"{ASYNC} --sync-every 4 --in-flight 2", EPOCHS, "plain", 8, marks=slow),
    ],
    ids="while stated stopped ddp ddp-steps ddp-stated ddp-stopped async steps elastic in-flight".split(),
)
def test_a_loop_ends_with_the_final_model(workspace, flags, loop, form, pushes):
    train(workspace, flags, TORCH + loop, form)
    assert_saved_model_is_final(workspace)
    assert workspace.summary()["pushes"] == pushes


@pytest.mark.parametrize(
    ("source", "flags"),
    [
        pytest.param(KERAS, DILOCO, marks=requires("keras", "jax"), id="keras-diloco"),
        pytest.param(KERAS, "--mode async", marks=[requires("keras", "jax"), slow], id="keras-async"),
        pytest.param(JAX, DILOCO, marks=[requires("jax"), slow], id="jax-diloco"),
        pytest.param(JAX, "--mode async --staleness-scaling none", marks=requires("jax"), id="jax-async"),
    ],
)
def test_keras_and_jax_end_with_the_final_model(workspace, source, flags):
    train(workspace, flags, source)
    assert_saved_model_is_final(workspace)


@pytest.mark.parametrize("flags", [f"{ASYNC} --sync-every 5", pytest.param("--mode async", marks=slow)])
@pytest.mark.parametrize(
    "source",
    [
        pytest.param(TRANSFORMERS, marks=requires("transformers"), id="transformers"),
        pytest.param(LIGHTNING, marks=requires("lightning"), id="lightning"),
    ],
)
def test_a_trainer_waits_at_its_end_but_not_in_its_steps(workspace, source, flags):
    train(workspace, flags, source)
    assert_saved_model_is_final(workspace)
    coupled, steps = coupled_steps(workspace)
    # The mean of the first epoch is a collective call.
    assert coupled <= 1 and steps == 12


@slow
@requires("lightning")
def test_a_collective_of_the_script_keeps_its_meaning_in_a_trainer(workspace):
    train(workspace, "--mode async", LIGHTNING, "calls")
    assert coupled_steps(workspace)[0] >= 11


@requires("torch")
@pytest.mark.parametrize("form", ["plain", pytest.param("ddp", marks=slow)])
def test_rank_0_ends_without_the_rounding_of_a_compressed_pull(workspace, form):
    train(workspace, "--mode diloco --sync-every 5", TORCH.replace("eye(24)", "randn(24, 24)") + EPOCHS, form)
    assert workspace.json("seen.json") == workspace.model()["weight"].ravel().tolist()


@requires("torch")
@pytest.mark.parametrize("flags", ["", pytest.param("--in-flight 2", marks=slow)])
def test_an_epoch_ends_in_the_same_round_on_workers_with_different_steps(workspace, flags):
    # Worker 0 has two steps in each epoch, and worker 1 has five.
    source = """
import windlass.torch
loader = DataLoader(data[:4] if windlass.rank() == 0 else data[4:14], batch_size=2)
loader = windlass.torch.join(model, optimizer, loader, partition=False)
for epoch in range(2):
    for inputs in loader:
        step(inputs)
    print("seen", net.weight.tolist())
save(net.weight.detach())
"""
    train(workspace, f"--mode diloco --sync-every 2 --pull-codec f32 {flags}", TORCH + source)
    first, second = ([line for line in workspace.log(w).splitlines() if "seen" in line] for w in range(2))
    assert first == second and len(first) == 2
    assert workspace.json("seen.json") == workspace.model()["weight"].ravel().tolist()


@slow
@requires("torch")
def test_the_last_epoch_does_not_wait_for_a_worker_that_needs_a_round_to_return(workspace):
    # Worker 0 takes its last round without the other, and ends its epoch while that one is joining again.
    source = """
import os
if windlass.rank() == 1 and os.path.exists("killed"):
    while not os.path.exists("last round"):
        time.sleep(0.05)
loader = DataLoader(data, batch_size=2)
for epoch in windlass.epochs(2):
    for inputs in loader:
        step(inputs)
    if windlass.rank() == 1 and not os.path.exists("killed"):
        open("killed", "w").close(), os.kill(os.getpid(), 9)
    if windlass.rank() == 0 and epoch == 0:
        while not os.path.exists("killed"):
            time.sleep(0.05)
        open("last round", "w").close(), time.sleep(3)
save(net.weight.detach())
"""
    train(workspace, "--mode diloco --sync-every 6 --restarts 1", TORCH + source)
    assert (workspace.path / "seen.json").exists()


def test_a_mean_does_not_depend_on_which_workers_have_their_replies(workspace):
    source = """
        import numpy as np, windlass
        run = windlass.join({"w": np.zeros(4, np.float32)})
        (w,) = run.arrays()
        for epoch in range(5):
            for _ in range(21):
                (w,) = run.share([w + 0.01], examples=10)
            assert windlass.mean(10 * epoch + windlass.rank()) == 10 * epoch + 1
    """
    flags = "--mode diloco --sync-every 4 --in-flight 2 --workers 3 --simulate --step-time exp:10ms"
    assert (
        "mean-timeout" not in workspace.train(source, f"{flags} --slow-workers 1 --link-latency 4ms").stderr
    )


@requires("torch")
def test_a_mean_after_an_epoch_of_async_has_the_values_of_that_epoch(workspace):
    mean = "    time.sleep(0.3 * windlass.rank())\n"
    mean += "    assert windlass.mean(epoch + windlass.rank()) == epoch + 0.5"
    train(workspace, "--mode async", TORCH + EPOCHS.replace("save(net.weight.detach())", mean))


@slow
@requires("keras", "jax")
@pytest.mark.parametrize("flags", [f"{DILOCO} --sync-every 5", pytest.param("--mode async", marks=slow)])
def test_keras_pools_the_last_validation_of_all_workers(workspace, flags):
    source = KERAS.replace("model.fit(", "history = model.fit(")
    source = source.replace("epochs=2", "epochs=2, validation_data=(np.eye(24), np.zeros(24))")
    # One worker is late for its validation, so the other could only find its result of the first epoch.
    late = "keras.callbacks.LambdaCallback(on_test_begin=lambda _: time.sleep(0.5 * windlass.rank())), "
    source = source.replace("callbacks=[", f"callbacks=[{late}")
    train(workspace, flags, source + "assert history.history['val_loss'][-1] == -2, history.history")


@slow
@requires("torch")
def test_an_elastic_run_does_not_wait_for_a_lost_worker(workspace):
    dies = EPOCHS.replace("step(inputs)", "step(inputs), windlass.rank() and os.kill(os.getpid(), 9)")
    train(workspace, "--mode async --membership elastic --restarts 0", "import os" + TORCH + dies)
    assert np.count_nonzero(np.array(workspace.json("seen.json")) == 2) == 12


@requires("torch")
def test_the_report_has_a_final_value_only_for_the_final_model(workspace):
    logs = "windlass.log(loss=-net.weight.sum().item())"
    # The script validates after the second of its three epochs, where only async has the run's model.
    hidden = STATED.replace("epochs(2)", "epochs(3)").replace("save(net.weight.detach())", f"    {logs}")
    hidden += "    if epoch == 1: break"
    python, script = workspace.write(COMMON + TORCH + hidden)
    command = "windlass compare --modes async,diloco --workers 2 --no-baselines --metric loss --out out --"
    output = workspace.run(*command.split(), python, "-m", "windlass", script).stdout
    ends = {
        mode["name"]: mode["runs"][0]["at_end"]["loss"] for mode in workspace.json("out/report.json")["modes"]
    }
    assert ends == {"async": -48, "diloco": None}
    assert "In diloco, the last evaluation on rank 0 was not that of the final model" in " ".join(
        output.split()
    )
