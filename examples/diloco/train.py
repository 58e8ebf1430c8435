"""DiLoCo: workers train a tiny transformer to sort digits, and synchronize only every 20 steps.

Each worker takes local steps with AdamW (the inner optimizer). The servers average the workers' updates and
apply Nesterov momentum (the outer optimizer). The script is ordinary PyTorch; the flags select DiLoCo:

    python examples/diloco/train.py
    windlass train --workers 2 --mode diloco --sync-every 20 -- python examples/diloco/train.py

With --in-flight 2, workers keep training while their updates are in transit, which helps on slow links:

    windlass train --workers 2 --mode diloco --sync-every 20 --in-flight 2 -- python examples/diloco/train.py
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import windlass.torch

DIGITS, LENGTH, WIDTH = 10, 5, 32


class Sorter(nn.Module):
    """Predicts the digit at each position of the sorted sequence."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(DIGITS, WIDTH)
        self.position = nn.Parameter(torch.randn(LENGTH, WIDTH))
        self.encoder = nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH, dropout=0, batch_first=True)
        self.head = nn.Linear(WIDTH, DIGITS)

    def forward(self, digits: torch.Tensor) -> torch.Tensor:
        return self.head(self.encoder(self.embedding(digits) + self.position))


def sequences(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns random sequences of digits, and the same sequences sorted."""
    digits = torch.randint(DIGITS, (count, LENGTH))
    return digits, digits.sort(dim=1).values


# Every worker runs this whole script. The seed gives all of them the same dataset.
torch.manual_seed(0)
loader = DataLoader(TensorDataset(*sequences(6400)), batch_size=32, shuffle=True)
x_test, y_test = sequences(1000)

model = Sorter()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)


@torch.no_grad()
def evaluate(model: nn.Module) -> dict[str, float]:
    return {"accuracy": (model(x_test).argmax(dim=2) == y_test).float().mean().item()}


# After join(), the loader yields this worker's partition of the data. With --sync-every 20, every 20th
# optimizer.step() synchronizes with the servers. A separate process calls evaluate() during training.
loader = windlass.torch.join(model, optimizer, loader, evaluate=evaluate)

for _ in range(4):
    for x, y in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x).flatten(0, 1), y.flatten())
        loss.backward()
        optimizer.step()

# finish() loads the final parameters on every worker and returns True on rank 0.
if windlass.torch.finish(model):
    print(f"final accuracy: {evaluate(model)['accuracy']:.3f}")
