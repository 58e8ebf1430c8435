"""One model, trained by each kind of PyTorch script: `trainer_site.py KIND SITE [FLAG]...`.

`oracle` computes FedAvg for it with NumPy alone.
"""

import argparse
import functools
import os
import signal
import time
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

# Site 3 has less than one batch.
SIZES, BATCH = [20, 36, 28, 6], 8
LR, MOMENTUM, DECAY = 0.2, 0.5, 0.97
SHAPES = {"hidden.weight": (5, 4), "hidden.bias": (5,), "out.weight": (1, 5), "out.bias": (1,)}


def data(site, held_out=False):
    rng = np.random.default_rng([site, held_out])
    x = rng.normal(0.2 * site, 1, (30 + 2 * site if held_out else SIZES[site], 4))
    return x.astype(np.float32), (x[:, 0] - x[:, 1] + rng.normal(0, 0.5, len(x)) > 0).astype(np.float32)


def auc(scores, labels):
    scores, labels = np.asarray(scores), np.asarray(labels)
    return float(np.mean(scores[labels == 1, None] > scores[labels == 0]))


def forward(model, x):
    hidden = np.tanh(x @ model["hidden.weight"].T + model["hidden.bias"])
    return hidden, (hidden @ model["out.weight"].T + model["out.bias"])[:, 0]


def validation(model, site):
    x, y = data(site, held_out=True)
    _, scores = forward(model, x)
    return {"auc": auc(scores, y), "loss": np.mean(np.logaddexp(0, scores) - y * scores)}


def oracle(first, sites, rounds, epochs=1, steps=None, is_median=False):
    """Returns the global model before each round, and the final one. `steps` overrides `epochs`."""
    models = [{name: first[name].astype(np.float64) for name in SHAPES}]
    velocities = {site: dict.fromkeys(SHAPES, 0) for site in sites}

    def train(site, round):
        model, velocity, examples = dict(models[-1]), velocities[site], 0
        batches = -(-SIZES[site] // BATCH)
        count = steps or epochs * batches
        for step in range(round * count, (round + 1) * count):
            x, y = (array[step % batches * BATCH :][:BATCH] for array in data(site))
            hidden, scores = forward(model, x)
            outer = (1 / (1 + np.exp(-scores)) - y)[:, None] / len(x)
            inner = outer @ model["out.weight"] * (1 - hidden**2)
            gradients = inner.T @ x, inner.sum(0), outer.T @ hidden, outer.sum(0)
            for name, gradient in zip(SHAPES, gradients, strict=True):
                velocity[name] = MOMENTUM * velocity[name] + gradient
                model[name] = model[name] - LR * DECAY**step * velocity[name]
            examples += len(x)
        return model, examples

    for round in range(rounds):
        trained, weights = zip(*(train(site, round) for site in sites), strict=True)
        combine = np.median if is_median else functools.partial(np.average, weights=weights)
        models.append({name: combine([model[name] for model in trained], axis=0) for name in SHAPES})
    return models


def load(path, prefix=""):
    tensors = load_file(path)
    return {name: tensors[prefix + name] for name in SHAPES}


def assert_close(found, expected):
    for name in SHAPES:
        np.testing.assert_allclose(found[name], expected[name], rtol=0, atol=1e-5, err_msg=name)


class Script:
    """Each kind of script is one method."""

    def __init__(self, options):
        self.options, self.steps = options, 0
        layers = [("hidden", torch.nn.Linear(4, 5)), ("out", torch.nn.Linear(5, 1))]
        self.network = torch.nn.ModuleDict(layers[::-1] if options.kind == "lightning" else layers)
        self.network.forward = lambda x: self.network.out(self.network.hidden(x).tanh())[:, 0]
        self.train, self.held_out = (
            [{"x": x, "labels": y} for x, y in zip(*map(torch.tensor, data(options.site, held)), strict=True)]
            for held in (False, True)
        )
        self.batch = BATCH // options.processes

    def optimizers(self):
        optimizer = torch.optim.SGD(self.network.parameters(), LR, MOMENTUM)
        return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: DECAY**step)

    def loss(self, scores, labels):
        self.steps += scores.requires_grad
        if self.steps == self.options.crash and not (marker := Path(f"crashed-{self.options.site}")).exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        while Path(f"hold-{self.options.site}-{self.steps}").exists():
            Path("held").touch()
            time.sleep(0.05)
        return torch.nn.functional.binary_cross_entropy_with_logits(scores, labels)

    def validate(self, *_):
        x, y = map(torch.tensor, data(self.options.site, held_out=True))
        return {"auc": auc(self.network(x), y), "loss": self.loss(self.network(x), y)}, len(x)

    def loop(self, epochs, model, loader, optimizer, scheduler):
        for _ in epochs(self.options.epochs):
            for batch in loader:
                optimizer.zero_grad()
                self.loss(model(batch["x"]), batch["labels"]).backward()
                optimizer.step()
                scheduler.step()

    def plain(self):
        (optimizer, scheduler), loader = self.optimizers(), DataLoader(self.train, BATCH)
        loader = windlass.torch.join(self.network, optimizer, loader, validate=self.validate)
        self.loop(windlass.epochs, self.network, loader, optimizer, scheduler)

    def ddp(self):
        torch.distributed.init_process_group(self.options.backend)
        windlass.torch.validate_with(self.validate)
        loader = DataLoader(self.train, self.batch, sampler=DistributedSampler(self.train, shuffle=False))
        model = torch.nn.parallel.DistributedDataParallel(self.network)
        self.loop(windlass.epochs, model, loader, *self.optimizers())
        torch.distributed.destroy_process_group()

    def accelerate(self):
        from accelerate import Accelerator

        class Stream(torch.utils.data.IterableDataset):
            __iter__ = self.train.__iter__

        windlass.torch.validate_with(self.validate)
        loader = DataLoader(Stream() if self.options.stream else self.train, self.batch)
        self.loop(windlass.epochs, *Accelerator().prepare(self.network, loader, *self.optimizers()))

    def transformers(self):
        from transformers import Trainer, TrainingArguments

        script = self

        class Model(torch.nn.ModuleDict):
            def forward(self, x, labels):
                scores = self.backbone(x)
                return {"loss": script.loss(scores, labels), "logits": scores}

        arguments = TrainingArguments(
            f"out-{self.options.site}",
            num_train_epochs=self.options.epochs,
            per_device_train_batch_size=self.batch,
            train_sampling_strategy="sequential",
            max_grad_norm=0,
            eval_strategy="epoch",
            eval_on_start=True,
            save_strategy="no",
            use_cpu=True,
            disable_tqdm=True,
            report_to=[],
        )
        Trainer(
            Model({"backbone": self.network}),
            arguments,
            train_dataset=self.train,
            eval_dataset=self.held_out,
            compute_metrics=lambda result: {"auc": auc(result.predictions, result.label_ids)},
            optimizers=self.optimizers(),
        ).train()

    def lightning(self):
        import lightning

        script, results = self, []

        class Module(lightning.LightningModule):
            def training_step(self, batch):
                self.log("train_loss", loss := script.loss(self.model(batch["x"]), batch["labels"]))
                return loss

            def validation_step(self, batch):
                results.append((self.model(batch["x"]), batch["labels"]))
                self.log("val_loss", script.loss(*results[-1]))

            def on_validation_epoch_end(self):
                columns = (
                    self.all_gather(torch.cat(parts)).flatten() for parts in zip(*results, strict=True)
                )
                self.log("val_auc", auc(*columns))
                results.clear()

            def configure_optimizers(self):
                # This opens the loader before there is an optimizer.
                assert self.trainer.estimated_stepping_batches
                optimizer, scheduler = script.optimizers()
                return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        module = Module()
        module.model = self.network
        lightning.Trainer(
            accelerator="cpu",
            strategy=self.options.strategy,
            devices=self.options.processes,
            max_epochs=self.options.epochs,
            default_root_dir=f"out-{self.options.site}",
            enable_progress_bar=False,
        ).fit(module, self._ordered_loader(), DataLoader(self.held_out, BATCH))

    def _ordered_loader(self):
        # Lightning's own DistributedSampler would shuffle.
        rank = int(os.environ.get("RANK", 0))
        sampler = DistributedSampler(self.train, self.options.processes, rank, shuffle=False)
        return DataLoader(self.train, self.batch, sampler=sampler)


if __name__ == "__main__":
    import torch
    from torch.utils.data import DataLoader, DistributedSampler

    import windlass.torch

    parser = argparse.ArgumentParser()
    parser.add_argument("kind")
    parser.add_argument("site", type=int)
    parser.add_argument("--epochs", type=int, default=12)
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--crash", type=int, help="the step in which the script is killed once")
    parser.add_argument("--backend", default="gloo")
    parser.add_argument("--strategy", default="ddp")
    parser.add_argument("--stream", action="store_true")
    windlass.declare(long_rounds=True)
    script = Script(parser.parse_args())
    getattr(script, script.options.kind)()
    print(f"took {script.steps} steps")
    if os.environ.get("RANK", "0") == "0":
        np.savez(f"final-{script.options.site}.npz", **script.network.state_dict())
