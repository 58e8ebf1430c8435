"""Hugging Face Trainer fine-tunes a tiny Llama with LoRA, to tell whether a sequence has mostly low tokens.

The script does not import Windlass. Only the launch command differs:

    torchrun --nproc-per-node 2 examples/trainer/train.py
    windlass train --workers 2 -- python -m windlass examples/trainer/train.py
    windlass train --workers 2 --mode diloco --sync-every 10 -- python -m windlass examples/trainer/train.py

Only the adapters and the classifier are trained, so the frozen base model is not sent during training.
"""

import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    EvalPrediction,
    LlamaConfig,
    LlamaForSequenceClassification,
    Trainer,
    TrainingArguments,
    set_seed,
)

OUTPUT = "out/trainer"
TOKENS, LENGTH = 10, 5


def sequences(count: int) -> list[dict[str, torch.Tensor]]:
    """Returns labeled sequences. Token 0 is reserved for padding."""
    rows = torch.randint(1, TOKENS + 1, (count, LENGTH))
    return [{"input_ids": row, "labels": ((row <= TOKENS // 2).sum() > LENGTH // 2).long()} for row in rows]


def accuracy(prediction: EvalPrediction) -> dict[str, float]:
    return {"accuracy": (prediction.predictions.argmax(axis=1) == prediction.label_ids).mean()}


arguments = TrainingArguments(
    OUTPUT,
    num_train_epochs=3,
    per_device_train_batch_size=32,
    per_device_eval_batch_size=250,
    learning_rate=0.01,
    save_strategy="no",
    disable_tqdm=True,
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
    ddp_find_unused_parameters=False,
)
set_seed(0)
# A real script would load pretrained weights with from_pretrained().
config = LlamaConfig(
    vocab_size=TOKENS + 1,
    hidden_size=32,
    intermediate_size=64,
    num_hidden_layers=1,
    num_attention_heads=2,
    pad_token_id=0,
)
adapters = LoraConfig(task_type="SEQ_CLS", r=4, target_modules=["q_proj", "v_proj", "o_proj"])
model = get_peft_model(LlamaForSequenceClassification(config), adapters)

trainer = Trainer(
    model, arguments, train_dataset=sequences(1920), eval_dataset=sequences(1000), compute_metrics=accuracy
)
trainer.train()
metrics = trainer.evaluate()
trainer.save_model()
if trainer.is_world_process_zero():
    print(f"final accuracy: {metrics['eval_accuracy']:.3f}")
