"""Hugging Face Trainer."""

from typing import Any

import torch
from network import Network
from transformers import Trainer, TrainerCallback, TrainingArguments
from workload import BATCH, STEPS, WORKERS, examples, stamp


class Stamps(TrainerCallback):
    """Records each step."""

    def on_step_end(self, *_: Any, **__: Any) -> None:
        """Called by Trainer."""
        stamp()


arguments = TrainingArguments(
    "out",
    num_train_epochs=1,
    per_device_train_batch_size=BATCH,
    save_strategy="no",
    disable_tqdm=True,
    report_to="none",
    use_cpu=True,
    ddp_find_unused_parameters=False,
)
dataset = [{"x": row} for row in torch.from_numpy(examples(WORKERS * STEPS))]
Trainer(Network(), arguments, train_dataset=dataset, callbacks=[Stamps()]).train()
