"""A byte-level transformer language model with 187,200 parameters, trained with DistributedDataParallel.

The script does not import Windlass. Only the launch command differs:

    torchrun --nproc-per-node 2 examples/language_model/train.py
    windlass train --workers 2 -- python -m windlass examples/language_model/train.py
    windlass train --workers 2 --mode fedavg -- python -m windlass examples/language_model/train.py
    windlass train --workers 2 --mode async -- python -m windlass examples/language_model/train.py

It trains on the language reference that comes with Python, or on the file that you pass as `--text`. After
every epoch, it prints the validation loss in nats per byte. Guessing gives ln(256) = 5.5.
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

VOCABULARY, CONTEXT = 256, 64
WIDTH, HEADS, LAYERS = 64, 4, 3


class LanguageModel(nn.Module):
    """A decoder-only transformer, which returns the logits of the next byte at each position."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Parameter(torch.empty(CONTEXT, WIDTH))
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, dropout=0, batch_first=True, norm_first=True)
            for _ in range(LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))
        # The embeddings are initialized as in GPT-2.
        nn.init.normal_(self.tokens.weight, std=0.02)
        nn.init.normal_(self.positions, std=0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        hidden = self.tokens(tokens) + self.positions
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        return self.head(hidden)


def python_reference() -> bytes:
    """Returns each paragraph once, because repeated ones would leak into the validation set."""
    paragraphs = dict.fromkeys(paragraph for topic in topics.values() for paragraph in topic.split("\n\n"))
    return "\n\n".join(paragraphs).encode()


def next_byte_loss(model: nn.Module, sequences: Tensor) -> Tensor:
    logits = model(sequences[:, :-1])
    return nn.functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--text", type=Path, help="a text file to train on")
parser.add_argument("--max-bytes", type=int, default=100_000, help="how much of the text to use")
parser.add_argument("--epochs", type=int, default=8)
parser.add_argument("--batch-size", type=int, default=16, help="sequences per step on each rank")
parser.add_argument("--lr", type=float, default=0.003)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()

text = (args.text.read_bytes() if args.text else python_reference())[: args.max_bytes]
sequences = torch.tensor(list(text)).unfold(0, CONTEXT + 1, CONTEXT)
is_held_out = torch.arange(len(sequences)) % 10 == 0
training, validation = sequences[~is_held_out], sequences[is_held_out]

dist.init_process_group("gloo")
torch.manual_seed(args.seed)
sampler = DistributedSampler(training, seed=args.seed)
loader = DataLoader(training, batch_size=args.batch_size, sampler=sampler)
network = LanguageModel()
model = DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)

for epoch in range(args.epochs):
    sampler.set_epoch(epoch)
    for batch in loader:
        optimizer.zero_grad()
        next_byte_loss(model, batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    if dist.get_rank() == 0:
        with torch.no_grad():
            total = sum(next_byte_loss(network, batch) * len(batch) for batch in validation.split(64))
        print(f"epoch {epoch + 1}: val loss {total / len(validation):.4f}", flush=True)
dist.destroy_process_group()
