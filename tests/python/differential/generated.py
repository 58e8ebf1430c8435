"""Cases that combine the features of ordinary scripts at random. The seed alone determines a case."""

import contextlib
import dataclasses
import random

import faults
import torch
from torch import nn, optim
from torch.optim import lr_scheduler
from torch.utils import data

import windlass
import windlass.torch
from differential.problem import batch_size, batches, dataset, distributed_validation_loss, loss, network

# With their default epsilon, adaptive optimizers amplify the rounding error of a gradient that is close to 0.
OPTIMIZERS = {
    "sgd": lambda groups: optim.SGD(groups, lr=0.05),
    "momentum": lambda groups: optim.SGD(groups, lr=0.02, momentum=0.9, weight_decay=0.01),
    "nesterov": lambda groups: optim.SGD(groups, lr=0.02, momentum=0.8, nesterov=True),
    "adam": lambda groups: optim.Adam(groups, lr=0.02, eps=1e-3),
    "amsgrad": lambda groups: optim.Adam(groups, lr=0.02, eps=1e-3, amsgrad=True, foreach=True),
    "adamw": lambda groups: optim.AdamW(groups, lr=0.02, eps=1e-3, weight_decay=0.1, fused=True),
    "adamax": lambda groups: optim.Adamax(groups, lr=0.02, eps=1e-3),
    "nadam": lambda groups: optim.NAdam(groups, lr=0.02, eps=1e-3),
    "radam": lambda groups: optim.RAdam(groups, lr=0.02, eps=1e-3),
    "adagrad": lambda groups: optim.Adagrad(groups, lr=0.05, eps=1e-3, lr_decay=0.01),
    "adadelta": lambda groups: optim.Adadelta(groups, lr=0.5, eps=1e-4),
    "rmsprop": lambda groups: optim.RMSprop(groups, lr=0.005, alpha=0.9, eps=1e-3, momentum=0.5),
    "asgd": lambda groups: optim.ASGD(groups, lr=0.05),
}
# These take the optimizer and the number of batches in the whole run.
STEP_SCHEDULERS = {
    "warmup": lambda optimizer, _: lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 4)),
    "cosine": lr_scheduler.CosineAnnealingLR,
    "one cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(
        optimizer,
        [group["lr"] for group in optimizer.param_groups],
        total_steps=steps,
        cycle_momentum="betas" in optimizer.defaults,
    ),
    "sequential": lambda optimizer, _: lr_scheduler.SequentialLR(
        optimizer,
        [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=3), lr_scheduler.ExponentialLR(optimizer, 0.9)],
        milestones=[3],
    ),
}
EPOCH_SCHEDULERS = {
    "step": lambda optimizer, _: lr_scheduler.StepLR(optimizer, 2, 0.5),
    "exponential": lambda optimizer, _: lr_scheduler.ExponentialLR(optimizer, 0.7),
    "plateau": lambda optimizer, _: lr_scheduler.ReduceLROnPlateau(
        optimizer, factor=0.5, patience=0, threshold=0.3
    ),
}
CLIPPING = {
    "none": lambda parameters: None,
    "norm": lambda parameters: nn.utils.clip_grad_norm_(parameters, 0.5),
    "value": lambda parameters: nn.utils.clip_grad_value_(parameters, 0.1),
}
SAMPLERS = ["sequential", "shuffle", "generator", "weighted", "subset", "batch", "distributed", "own"]


@dataclasses.dataclass(frozen=True)
class Recipe:
    seed: int
    optimizer: str
    has_two_groups: bool
    scheduler: str
    clipping: str
    accumulation: int
    uses_no_sync: bool
    # Whether an epoch ends with a step. Otherwise the remaining gradients count toward the next epoch.
    flushes: bool
    sampler: str
    examples: int
    drop_last: bool
    epochs: int
    uses_windlass_epochs: bool
    # The worker, modulo their number, and the epoch and batch after which it is killed.
    kill: tuple[int, int, int] | None

    @classmethod
    def from_name(cls, name):
        """Draws the recipe for a name such as "17", or "17:kill" for the same script with a kill."""
        seed, _, kill = name.partition(":")
        draw = random.Random(int(seed))
        sampler = draw.choice(SAMPLERS)
        # A DistributedSampler pads uneven data, so the workers would see other examples than one process.
        examples = draw.randrange(48, 90, 6 if sampler == "distributed" else 1)
        epochs = draw.randint(3, 4)
        return cls(
            seed=int(seed),
            optimizer=draw.choice(list(OPTIMIZERS)),
            has_two_groups=draw.random() < 0.3,
            scheduler=draw.choice(["none", "by hand", *STEP_SCHEDULERS, *EPOCH_SCHEDULERS]),
            clipping=draw.choice(list(CLIPPING)),
            accumulation=draw.choice([1, 1, 2, 3]),
            uses_no_sync=draw.random() < 0.5,
            flushes=draw.random() < 0.7,
            sampler=sampler,
            examples=examples,
            # Workers that drop the last batch of their own data drop other examples than one process.
            drop_last=draw.random() < 0.25 and sampler != "own",
            epochs=epochs,
            uses_windlass_epochs=draw.random() < 0.6,
            kill=(draw.randrange(6), draw.randrange(1, epochs), draw.randrange(4)) if kill else None,
        )


def build_loader(recipe):
    examples = dataset(recipe.examples, seed=recipe.seed)
    rank, workers = windlass.rank(), windlass.world_size()
    if recipe.sampler == "batch":
        sampler = data.BatchSampler(data.RandomSampler(examples), batch_size(), recipe.drop_last)
        return data.DataLoader(examples, batch_sampler=sampler)
    if recipe.sampler == "own":
        return batches(data.Subset(examples, range(rank, len(examples), workers)))
    options = {
        "sequential": {},
        "shuffle": {"shuffle": True},
        "generator": {"shuffle": True, "generator": torch.Generator().manual_seed(recipe.seed)},
        "weighted": {"sampler": data.WeightedRandomSampler(range(1, len(examples) + 1), len(examples))},
        "subset": {"sampler": data.SubsetRandomSampler(range(len(examples)))},
        "distributed": {"sampler": data.DistributedSampler(examples, workers, rank)},
    }
    return batches(examples, drop_last=recipe.drop_last, **options[recipe.sampler])


def train(recipe):
    model = network(recipe.seed)
    groups = [{"params": model[0].parameters(), "lr": 0.01}, {"params": model[2].parameters()}]
    optimizer = OPTIMIZERS[recipe.optimizer](groups if recipe.has_two_groups else model.parameters())
    original = build_loader(recipe)
    loader = windlass.torch.join(model, optimizer, original, partition=recipe.sampler != "own")
    build_scheduler = {**STEP_SCHEDULERS, **EPOCH_SCHEDULERS}.get(recipe.scheduler)
    scheduler = build_scheduler and build_scheduler(optimizer, recipe.epochs * len(loader))
    for epoch in (windlass.epochs if recipe.uses_windlass_epochs else range)(recipe.epochs):
        if recipe.sampler == "distributed":
            original.sampler.set_epoch(epoch)
        if recipe.scheduler == "by hand":
            optimizer.param_groups[0]["lr"] = 0.01 / (1 + epoch)
        train_epoch(recipe, epoch, model, optimizer, scheduler, loader)
        if recipe.scheduler == "plateau":
            scheduler.step(distributed_validation_loss(model))
        elif recipe.scheduler in EPOCH_SCHEDULERS:
            scheduler.step()
    windlass.torch.finish(model)
    return {"model": model}


def train_epoch(recipe, epoch, model, optimizer, scheduler, loader):
    for index, (x, y) in enumerate(loader):
        steps = (index + 1) % recipe.accumulation == 0 or (recipe.flushes and index + 1 == len(loader))
        with windlass.torch.no_sync() if recipe.uses_no_sync and not steps else contextlib.nullcontext():
            (loss(model, x, y) / recipe.accumulation).backward()
        if steps:
            CLIPPING[recipe.clipping](model.parameters())
            optimizer.step()
            optimizer.zero_grad()
            if recipe.scheduler in STEP_SCHEDULERS:
                scheduler.step()
        if recipe.kill and not windlass.is_alone():
            worker, *position = recipe.kill
            if worker % windlass.world_size() == windlass.rank() and position == [epoch, index]:
                faults.kill_once(recipe.seed)
