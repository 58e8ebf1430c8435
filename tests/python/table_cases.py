"""Training loops that run with `torch.nn`'s embeddings and with Windlass's, so that they can be compared.

As a script, it trains the named case under the launcher: python table_cases.py NAME [SHARE]
"""

import contextlib
import copy
import dataclasses
import sys
from collections.abc import Callable
from functools import partial

import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_
from torch.utils.checkpoint import checkpoint

import windlass.torch

ROWS, DIM, BATCH = 30, 5, 8


@dataclasses.dataclass
class Case:
    optimizer: Callable = partial(torch.optim.SGD, lr=0.3)
    # The default leaves a last batch that two workers cannot split evenly.
    examples: int = 43
    clip: float | None = None
    norm_type: float = 2
    scale: float | None = None
    accumulate: int = 1
    set_to_none: bool = True
    closure: bool = False
    checkpoint: bool = False
    # Restores the model of the first epoch after the second.
    restores: bool = False
    # Whether some tables are also in an `EmbeddingCollection`.
    collects: bool = False


ADAGRAD = partial(torch.optim.Adagrad, lr=0.1, eps=1e-4)
CASES = {
    "sgd": Case(),
    "adagrad": Case(ADAGRAD),
    "even": Case(ADAGRAD, examples=48),
    "filler": Case(examples=41, set_to_none=False, closure=True),
    "clipping": Case(clip=0.05),
    "max-norm": Case(clip=0.01, norm_type=torch.inf),
    "overflow": Case(scale=2.0**127),
    "fused": Case(partial(torch.optim.SGD, lr=0.3, fused=True), scale=2.0**127),
    "combined": Case(ADAGRAD, clip=0.05, scale=1024, accumulate=3, checkpoint=True),
    "restoring": Case(examples=48, restores=True),
    "collection": Case(ADAGRAD, clip=0.05, scale=1024, accumulate=3, checkpoint=True, collects=True),
}


class OneByOne(nn.ModuleDict):
    def forward(self, inputs):
        return {name: self[name](*x if isinstance(x, tuple) else [x]) for name, x in inputs.items()}


class Model(nn.Module):
    def __init__(self, layers, checkpoints=False, collects=False):
        super().__init__()
        torch.manual_seed(0)
        self.head, self.checkpoints = nn.Linear(DIM, 1), checkpoints
        weights = 0.3 * torch.randn(6, ROWS, DIM)
        weights[:, 0] = 0
        self.item = layers.Embedding.from_pretrained(weights[0], freeze=False, padding_idx=0)
        self.shared = self.item
        self.rare = layers.Embedding.from_pretrained(weights[1], freeze=False)
        self.frozen = layers.Embedding.from_pretrained(weights[2])
        self.bags = nn.ModuleList(
            layers.EmbeddingBag.from_pretrained(weight, freeze=False, mode=mode, padding_idx=0)
            for weight, mode in zip(weights[3:], ["sum", "mean", "max"], strict=True)
        )
        self.collection = None
        if collects:
            kind = getattr(layers, "EmbeddingCollection", OneByOne)
            tables = {"item": self.item, "frozen": self.frozen, "unused": self.item, "rare": self.rare}
            self.collection = kind(tables | {"bag": self.bags[0]})

    def forward(self, ids):
        def add_shared(x):
            return x + self.shared(ids[:, 1:]).sum(1)

        x = self.item(ids[:, 0]) * self.frozen(ids[:, 1])
        x = checkpoint(add_shared, x, use_reentrant=True) if self.checkpoints else add_shared(x)
        x = x + self.bags[0](ids.flatten(), torch.arange(0, ids.numel(), 4), ids.flatten() / ROWS)
        x = x + self.bags[1](ids) + self.bags[2](ids)
        if self.collection is not None:
            bag = ids.flatten(), torch.arange(0, ids.numel(), 4), ids.flatten() / ROWS
            found = self.collection({"bag": bag, "unused": ids, "frozen": ids[:, 2], "item": ids[:, 3]})
            x = x + found["bag"] * found["frozen"] + found["item"]
        # In some steps only one worker uses this table, and in others none.
        if (is_rare := ids[:, 0] > 22).any():
            x = x + self.rare(ids[:, 2]) * is_rare[:, None]
        return self.head(x.tanh()).squeeze(1)


def train(case, layers, share="auto"):
    """Returns the trained model."""
    model = Model(layers, case.checkpoint, case.collects)
    generator = torch.Generator().manual_seed(1)
    # Small ids are frequent, so they repeat within a bag, within a batch and between workers.
    ids = (ROWS * torch.rand(case.examples, 4, generator=generator) ** 2).long()
    dataset = torch.utils.data.TensorDataset(ids, torch.randn(case.examples, generator=generator))
    loader = torch.utils.data.DataLoader(dataset, batch_size=BATCH // windlass.world_size())
    optimizer = case.optimizer(model.parameters())
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)
    scaler = torch.amp.GradScaler("cpu", case.scale or 1, backoff_factor=2**-30, enabled=bool(case.scale))
    loader = windlass.torch.join(model, optimizer, loader, share=share)

    def backward(x, y):
        # The first gradients overflow at the largest scale.
        factor = 1e4 if scaler.get_scale() > 2.0**100 else 1
        scaler.scale(factor * (model(x) - y).square().mean()).backward()

    for epoch in range(3):
        for batch, (x, y) in enumerate(loader):
            if case.closure:
                optimizer.step(partial(backward, x, y))
            else:
                with windlass.torch.no_sync() if batch % case.accumulate == 1 else contextlib.nullcontext():
                    backward(x, y)
                if (batch + 1) % case.accumulate:
                    continue
                if case.clip:
                    scaler.unscale_(optimizer)
                    assert clip_grad_norm_(model.parameters(), case.clip, case.norm_type) > case.clip
                scaler.step(optimizer)
                scaler.update()
            optimizer.zero_grad(case.set_to_none)
        scheduler.step()
        if case.restores and epoch == 0:
            best = copy.deepcopy(model.state_dict())
        if case.restores and epoch == 1:
            model.load_state_dict(best)
    windlass.torch.finish(model)
    return model


def assert_matches_pytorch(model, case):
    expected, found = train(case, nn).state_dict(), model.state_dict()
    initial = Model(nn, collects=case.collects).state_dict()
    for name, tensor in expected.items():
        assert (tensor - initial[name]).abs().max() > 1e-4 or name.endswith("frozen.weight"), name
        torch.testing.assert_close(found[name], tensor, rtol=0, atol=1e-5)


if __name__ == "__main__":
    train(CASES[sys.argv[1]], windlass.torch, *sys.argv[2:])
