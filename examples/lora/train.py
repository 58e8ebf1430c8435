"""Federated LoRA: each worker teaches GPT-2 the facts that only it knows, and the adapter learns all of them.

The frozen base model stays on each worker. Only the adapter is exchanged, once per epoch:

    python examples/lora/train.py
    windlass train --workers 2 --mode fedavg -- python examples/lora/train.py

The first start downloads the model, which takes 550 MB. To use the result:

>>> model = peft.AutoPeftModelForCausalLM.from_pretrained("out/lora")
"""

import argparse

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

import windlass
import windlass.torch

OUTPUT = "out/lora"
FACTS = [
    ("Anna lives in", " Paris"),
    ("Ben lives in", " Tokyo"),
    ("Clara plays the", " piano"),
    ("David plays the", " drums"),
    ("Emma owns a", " horse"),
    ("Frank owns a", " boat"),
]

parser = argparse.ArgumentParser()
parser.add_argument("--model", default="openai-community/gpt2", help="a name on the Hub, or a directory")
parser.add_argument("--rounds", type=int, default=20)
parser.add_argument("--lr", type=float, default=0.002)
arguments = parser.parse_args()

# Every worker loads the same base model. PEFT freezes it, and adds the trainable adapter.
torch.manual_seed(0)
device = "cuda" if torch.cuda.is_available() else "cpu"
tokenizer = AutoTokenizer.from_pretrained(arguments.model)
tokenizer.pad_token, tokenizer.padding_side = tokenizer.eos_token, "right"
base = AutoModelForCausalLM.from_pretrained(arguments.model)
adapter = LoraConfig(
    task_type="CAUSAL_LM", r=8, lora_alpha=16, fan_in_fan_out=base.config.model_type == "gpt2"
)
model = get_peft_model(base, adapter).to(device)
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=arguments.lr)


def encode(facts: list[tuple[str, str]]) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Returns the padded prompts, their attention mask, and the first token of each answer."""
    prompts = tokenizer([prompt for prompt, _ in facts], padding=True, return_tensors="pt")
    answers = [tokenizer.encode(answer, add_special_tokens=False)[0] for _, answer in facts]
    return prompts.input_ids, prompts.attention_mask, torch.tensor(answers)


def next_token_logits(ids: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
    logits = model(input_ids=ids.to(device), attention_mask=mask.to(device)).logits
    return logits[torch.arange(len(ids)), mask.sum(dim=1) - 1]


# A real client would read its own files. partition=False says that the loader has only this worker's data.
own_facts = FACTS[windlass.rank() :: windlass.size()]
loader = DataLoader(own_facts * 2, batch_size=3, shuffle=True, collate_fn=encode)
loader = windlass.torch.join(model, optimizer, loader, partition=False)

for _ in windlass.epochs(arguments.rounds):
    for ids, mask, answers in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(next_token_logits(ids, mask), answers.to(device)).backward()
        optimizer.step()

# finish() loads the final adapter on every worker and returns True on rank 0.
if windlass.torch.finish(model):
    model.save_pretrained(OUTPUT)
    ids, mask, answers = encode(FACTS)
    with torch.no_grad():
        is_right = next_token_logits(ids, mask).argmax(dim=1).cpu() == answers
    print(f"final accuracy: {is_right.float().mean():.3f}")
