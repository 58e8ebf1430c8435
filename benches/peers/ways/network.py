"""The model in PyTorch."""

import torch
from torch import nn
from workload import LAYERS, WIDTH


class Network(nn.Module):
    """The residual layers, with their loss."""

    def __init__(self) -> None:
        super().__init__()
        torch.set_num_threads(1)
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        """Returns the loss, as Trainer expects it."""
        for layer in self.layers:
            x = x + 0.1 * layer(x).tanh()
        return {"loss": x.square().mean()}

    def optimizer(self) -> torch.optim.Optimizer:
        """Returns a new optimizer for the model."""
        return torch.optim.AdamW(self.parameters(), lr=1e-4, fused=True)
