"""The validations of Trainer, Lightning and Keras are recorded, and are those of all validation data."""

import numpy as np
import pytest
import ranks
from workspace import requires

pytestmark = pytest.mark.ci
slow = pytest.mark.slow


def validations(workspace, worker):
    found = [e for e in workspace.events("milestone") if (e["reached"], e["worker"]) == ("validated", worker)]
    return [event | {"metrics": dict(event["metrics"])} for event in found]


def train(workspace, source, flags):
    _, script = workspace.write(source)
    assert "failed-check" not in ranks.start(workspace, flags, workspace.path / script).finish().stderr


DATA = """
import json, os, torch, windlass
from torch.nn.functional import mse_loss
torch.manual_seed(0)
x = torch.randn(40, 4)
y = x.sum(1, keepdim=True)
def save_loss(layer):
    if os.environ["RANK"] == "0" == str(windlass.rank()):
        with open("loss.json", "w") as file:
            json.dump(mse_loss(x[24:] @ layer.weight.T + layer.bias, y[24:]).item(), file)
"""
TRANSFORMERS = """
import transformers
class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": mse_loss(super().forward(x), labels)}
rows = [{"x": a, "labels": b} for a, b in zip(x, y)]
training, held_out, model = rows[:24], rows[24:], Model(4, 1)
def new_trainer(eval_dataset):
    settings = transformers.TrainingArguments(
        "out", use_cpu=True, num_train_epochs=2, per_device_train_batch_size=4, save_strategy="no",
        eval_strategy="epoch" if eval_dataset else "no",
    )
    return transformers.Trainer(model, settings, train_dataset=training, eval_dataset=eval_dataset)

trainer = new_trainer(held_out)
trainer.train()
windlass.log(marker=1)
save_loss(model)
trainer.evaluate()
trainer.evaluate(held_out)
trainer.evaluate(training)
new_trainer(training).evaluate()
trainer.eval_dataset = training
trainer.evaluate()

trainer = new_trainer({"first": held_out, "second": rows[32:]})
trainer.train()
trainer.evaluate(rows[32:])
trainer.evaluate(held_out)
trainer.evaluate({"first": training})

trainer = new_trainer(None)
trainer.train()
trainer.evaluate(training)
"""


@requires("transformers")
def test_only_the_eval_dataset_of_a_trainer_counts(workspace):
    train(workspace, DATA + TRANSFORMERS, "--workers 2")
    expected = [("eval_loss", 16)] * 4 + [("eval_first_loss", 16), ("eval_second_loss", 8)] * 2
    for worker in 0, 1:
        found = validations(workspace, worker)
        assert [(*event["metrics"], event["examples"]) for event in found] == expected
        assert all(event["pooled"] for event in found)
        assert found[3]["metrics"]["eval_loss"] == pytest.approx(workspace.json("loss.json"), rel=1e-5)
        assert [event["step"] for event in found[:4]] == [3, 6, 6, 6]
    assert {event["step"] for event in workspace.events("metrics")} == {6}


LIGHTNING = """
import lightning, torchmetrics
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.linear, self.worst = torch.nn.Linear(4, 1), torchmetrics.MaxMetric()
    def training_step(self, batch):
        self.log("loss", 100.0, on_epoch=True)
        return mse_loss(self.linear(batch[0]), batch[1])
    def validation_step(self, batch):
        self.log("val_loss", mse_loss(self.linear(batch[0]), batch[1]), logger=False, on_step=True)
        self.log("val_rows", float(len(batch[0])), reduce_fx="sum")
        self.log("val_nan", float("nan"))
        self.worst.update(batch[1])
        self.log("val_worst", self.worst)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)
rows = list(zip(x, y))
training, held_out, model = rows[:24], rows[24:], Model()
loader = lambda rows: torch.utils.data.DataLoader(rows, 4)
trainer = lightning.Trainer(devices=2, strategy="ddp", max_epochs=2, logger=False, enable_checkpointing=False)
trainer.fit(model, loader(training), loader(held_out))
save_loss(model.linear)
trainer.validate(model, loader(held_out))
trainer.validate(model, loader(rows[:16]))
trainer.validate(Model(), loader(held_out))
"""


@pytest.mark.first(1)
@requires("lightning")
@pytest.mark.parametrize("is_island", [False, True])
def test_only_the_validation_data_of_lightning_s_fit_counts(workspace, is_island):
    train(workspace, DATA + LIGHTNING, "--workers 2" + " --nproc-per-worker 2" * is_island)
    first, second = (validations(workspace, worker) for worker in (0, 1))
    assert len(first) == len(second) == 3
    for event in first + second:
        assert (event["pooled"], event["examples"]) == (is_island, 16 if is_island else 8)
        assert event["metrics"].keys() == {"val_loss", "val_nan", "val_worst"}
        assert event["metrics"]["val_nan"] is None
    for pair in zip(first[1:], second[1:], strict=True):
        mean = np.mean([event["metrics"]["val_loss"] for event in pair])
        assert mean == pytest.approx(workspace.json("loss.json"), rel=1e-5)


KERAS = """
import json, keras, numpy as np, windlass.keras
from keras import metrics
keras.utils.set_random_seed(0)
rng, rank = np.random.default_rng(0), windlass.rank()
x = rng.normal(size=(164, 4)).astype("float32")
y = (x[:, :1] + rng.normal(size=(164, 1)) > 0.5).astype("float32")
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, "sigmoid")])
others = [metrics.FalseNegatives(name="missed"), metrics.Precision(name="precision"), metrics.AUC(name="auc")]
others.append(metrics.RootMeanSquaredError("rmse"))
model.compile("sgd", "binary_crossentropy", metrics=["accuracy", *others])
part, whole, results = slice(64, 85) if rank else slice(85, None), slice(64, None), []
for rows in part, whole:
    share = [windlass.keras.Share()]
    history = model.fit(
        *windlass.shard(x[:64], y[:64]), 16, 2, verbose=0, validation_data=(x[rows], y[rows]), callbacks=share
    ).history
    expected = model.evaluate(x[whole], y[whole], verbose=0, return_dict=True, callbacks=share)
    results.append([{name: history[f"val_{name}"][-1] for name in expected}, expected])
    model.evaluate(x[:64], y[:64], verbose=0)
with open(f"results-{rank}.json", "w") as file:
    json.dump(results, file)
"""


def fit(workspace, backend, flags, source=KERAS):
    command = ["windlass", "train", "--run-dir", "run", "--workers", 2, *flags.split(), "--"]
    done = workspace.run(*command, *workspace.write(source), env={"KERAS_BACKEND": backend})
    assert "failed-check" not in done.stderr


@requires("keras")
@pytest.mark.parametrize(
    ("backend", "mode"),
    [
        pytest.param("jax", "sync", marks=[requires("jax"), slow]),
        pytest.param("torch", "fedavg", marks=requires("torch")),
        pytest.param("jax", "fedavg", marks=[requires("jax"), slow]),
        pytest.param("torch", "sync", marks=[requires("torch"), slow]),
        pytest.param("tensorflow", "sync", marks=[requires("tensorflow"), slow]),
    ],
)
def test_keras_s_metrics_are_those_of_all_validation_data(workspace, backend, mode):
    fit(workspace, backend, f"--mode {mode}")
    for worker in 0, 1:
        found = validations(workspace, worker)
        assert [(event["pooled"], event["examples"]) for event in found] == [(True, 100)] * 4
        for (history, expected), event in zip(
            workspace.json(f"results-{worker}.json"), found[1::2], strict=True
        ):
            assert history == pytest.approx(expected, rel=1e-5)
            assert event["metrics"] == {f"val_{name}": value for name, value in history.items()}


@requires("keras", "torch")
def test_keras_workers_that_do_not_wait_report_only_the_means_of_their_parts(workspace):
    fit(workspace, "torch", "--mode diloco --sync-every 2")
    first, second = (validations(workspace, worker) for worker in (0, 1))
    assert len(first) == len(second) == 4
    for events, examples in (first, 79), (second, 21):
        assert (events[0]["pooled"], events[0]["examples"]) == (False, examples)
        assert events[0]["metrics"].keys() == {"val_loss", "val_accuracy"}
        # The workers wait for each other after their last epoch.
        assert (events[1]["pooled"], events[1]["examples"]) == (True, 100)
    # The later worker knows that both have the whole set.
    assert any(event["pooled"] and "val_auc" in event["metrics"] for event in (first[3], second[3]))


@slow
@requires("keras", "torch")
def test_a_validation_during_a_background_push_is_recorded_after_it(workspace):
    fit(workspace, "torch", "--mode async --in-flight 2", KERAS.replace("in part, whole", "in [part]"))
    assert [event["step"] for event in validations(workspace, 1)] == [2, 4]
