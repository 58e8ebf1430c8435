"""A click model in the style of DLRM (Naumov et al. 2019), whose embedding table is on the servers.

The data is generated, with 13 numeric and 26 categorical features like Criteo's. Run it as a single process,
or on two workers:

    python examples/dlrm/train.py
    windlass train --workers 2 -- python examples/dlrm/train.py
    windlass train --workers 2 --servers 2 --mode async -- python examples/dlrm/train.py
"""

import argparse

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import windlass.torch

NUMERIC, CATEGORICAL, DIM = 13, 26, 16
# The number of distinct values of each categorical feature, from 3 to 40 million.
CARDINALITIES = torch.logspace(0.5, 7.6, CATEGORICAL, dtype=torch.float64).round()

parser = argparse.ArgumentParser(description="Train a click model on generated data.")
parser.add_argument("--examples", type=int, default=100_000)
parser.add_argument("--epochs", type=int, default=1)
args = parser.parse_args()


def generate(count: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Returns numeric features, categorical features, and the true probability of a click."""
    numeric, uniform = torch.randn(count, NUMERIC), torch.rand(count, CATEGORICAL, dtype=torch.float64)
    # A power law with exponent 1.05: a few values are frequent, and most occur only once.
    values = ((1 - uniform * (1 - (CARDINALITIES + 1) ** -0.05)) ** -20).long()
    # Each value has a fixed, arbitrary effect.
    effects = torch.sin(values.double() * (100 + torch.arange(CATEGORICAL))).float()
    return numeric, values, torch.sigmoid(0.2 * numeric.sum(1) + 0.5 * effects.sum(1) - 1)


class DLRM(nn.Module):
    """Predicts a click from the dot products between the vectors of all features."""

    def __init__(self) -> None:
        super().__init__()
        # The table needs no size. Values that occur in only one step never get a row.
        self.table = windlass.torch.Embedding(dim=DIM, optimizer="row-adagrad", lr=0.05, admit_after=2)
        self.bottom = nn.Sequential(nn.Linear(NUMERIC, 64), nn.ReLU(), nn.Linear(64, DIM))
        self.pairs = torch.triu_indices(CATEGORICAL + 1, CATEGORICAL + 1, offset=1).unbind()
        self.top = nn.Sequential(nn.Linear(DIM + len(self.pairs[0]), 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, numeric: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
        """Returns logits."""
        # All features share one table, so a step needs one lookup. The high bits keep their ids apart.
        ids = values + (torch.arange(CATEGORICAL) << 48)
        dense = self.bottom(numeric)
        vectors = torch.cat([dense[:, None], self.table(ids)], dim=1)
        products = (vectors @ vectors.mT)[:, *self.pairs]
        return self.top(torch.cat([dense, products], dim=1)).squeeze(1)


def auc(scores: torch.Tensor, clicks: torch.Tensor) -> float:
    """Returns the probability that a click has a higher score than an example without one."""
    ranked = clicks[scores.argsort()].double()
    return float(((1 - ranked).cumsum(0) * ranked).sum() / (ranked.sum() * (1 - ranked).sum()))


torch.manual_seed(0)
*features, probabilities = generate(args.examples)
loader = DataLoader(TensorDataset(*features, probabilities.bernoulli()), batch_size=256, shuffle=True)
*test_features, test_probabilities = generate(10_000)
test_clicks = test_probabilities.bernoulli()

model = DLRM()
optimizer = torch.optim.Adam(model.parameters(), lr=0.003)
loader = windlass.torch.join(model, optimizer, loader)

for _ in windlass.epochs(args.epochs):
    for numeric, values, clicks in loader:
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(model(numeric, values), clicks).backward()
        optimizer.step()

if windlass.torch.finish(model):
    with torch.no_grad():
        print(f"final AUC: {auc(model(*test_features), test_clicks):.3f}")
    print(f"AUC of the true probabilities: {auc(test_probabilities, test_clicks):.3f}")
