"""Lightning with its DDP strategy."""

from typing import Any

import lightning
import torch
from network import Network
from torch.utils.data import DataLoader, TensorDataset
from workload import BATCH, STEPS, WORKERS, examples, stamp


class Module(lightning.LightningModule):
    """The network, for Lightning."""

    def __init__(self) -> None:
        super().__init__()
        self.network = Network()

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        """Returns the loss."""
        return self.network(batch[0])["loss"]

    def on_train_batch_end(self, *_: Any) -> None:
        """Records the step."""
        stamp()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Returns the network's optimizer."""
        return self.network.optimizer()


trainer = lightning.Trainer(
    strategy="ddp",
    devices=WORKERS,
    max_epochs=1,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(Module(), DataLoader(TensorDataset(torch.from_numpy(examples(WORKERS * STEPS))), BATCH))
