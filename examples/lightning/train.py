"""A Lightning module that validates after every epoch, and lowers its learning rate on a plateau.

The script does not import Windlass. Only the launch command differs:

    torchrun --nproc-per-node 2 examples/lightning/train.py
    windlass train --workers 2 -- python -m windlass examples/lightning/train.py
    windlass train --workers 2 --mode fedavg -- python -m windlass examples/lightning/train.py
"""

import os
from pathlib import Path
from typing import Any

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

OUTPUT = Path("out/lightning")


def rings(count: int) -> TensorDataset:
    """Returns noisy points on three concentric rings, and the ring of each."""
    labels, angles = torch.randint(3, (count,)), torch.rand(count) * 2 * torch.pi
    radii = labels + 1 + 0.1 * torch.randn(count)
    return TensorDataset(torch.stack([radii * angles.cos(), radii * angles.sin()], dim=1), labels)


class Classifier(lightning.LightningModule):
    """Predicts the ring of a point."""

    def __init__(self) -> None:
        super().__init__()
        self.network = nn.Sequential(nn.Linear(2, 64), nn.Tanh(), nn.Linear(64, 3))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return nn.functional.cross_entropy(self.network(batch[0]), batch[1])

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        is_right = self.network(batch[0]).argmax(dim=1) == batch[1]
        self.log("accuracy", is_right.float().mean(), sync_dist=True)

    def configure_optimizers(self) -> dict[str, Any]:
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", factor=0.5, patience=1)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "accuracy"}}


lightning.seed_everything(0)
model = Classifier()
# Lightning requires these two numbers to agree with the launcher's.
devices = int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(
    strategy="ddp",
    devices=devices,
    num_nodes=int(os.environ["WORLD_SIZE"]) // devices,
    max_epochs=6,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(
    model, DataLoader(rings(3200), batch_size=32, shuffle=True), DataLoader(rings(1000), batch_size=250)
)
if trainer.is_global_zero:
    OUTPUT.mkdir(parents=True, exist_ok=True)
    torch.save(model.state_dict(), OUTPUT / "model.pt")
    print(f"final accuracy: {trainer.callback_metrics['accuracy']:.3f}")
