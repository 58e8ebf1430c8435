"""Measures what a frozen base costs in fedavg: a worker's peak memory, and the traffic of a round.

    python benches/peers/fine_tuning.py [gpt2] [resnet18]

The models are GPT-2 with LoRA, which is downloaded, and a ResNet-18 with a new head. The exit code is 1 if
GPT-2 is over a limit. Requires Linux, `transformers` and `peft`.
"""

import json
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

WORKERS, STEPS, BATCH = 2, 2, 2
# With many shards, the totals of a round may include a part of the next pull, which more rounds even out.
ROUNDS = {"gpt2": 6, "resnet18": 40}
MEMORY_RATIO_MAX, TRAFFIC_RATIO_MAX = 1.15, 1.1


def build(name: str) -> tuple[Any, list[dict[str, Any]]]:
    """Returns a model with a frozen base, and random examples for one round."""
    import torch
    import transformers

    torch.manual_seed(0)
    if name == "gpt2":
        import peft

        base = transformers.AutoModelForCausalLM.from_pretrained("openai-community/gpt2")
        model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", r=8, fan_in_fan_out=True))
        return model, [{"input_ids": ids, "labels": ids} for ids in torch.randint(50000, (STEPS * BATCH, 32))]
    sizes = {"depths": [2] * 4, "hidden_sizes": [64, 128, 256, 512], "num_labels": 10}
    model = transformers.ResNetForImageClassification(transformers.ResNetConfig(layer_type="basic", **sizes))
    model.resnet.requires_grad_(False).eval()
    return model, [{"pixel_values": torch.randn(3, 64, 64) / 100, "labels": i} for i in range(STEPS * BATCH)]


def train(name: str) -> None:
    """Trains alone or as a worker, and saves its peak resident memory and the size of what it trains."""
    import torch

    import windlass.torch

    model, examples = build(name)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained)
    loader = torch.utils.data.DataLoader(examples, BATCH)
    # With an evaluation function, the servers log their traffic after each round.
    loader = windlass.torch.join(model, optimizer, loader, partition=False, evaluate=lambda _: 0.0)
    for _ in range(ROUNDS[name]):
        for batch in loader:
            optimizer.zero_grad()
            model(**batch).loss.backward()
            optimizer.step()
    windlass.torch.finish(model)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    Path(f"result-{windlass.rank()}.json").write_text(json.dumps([peak, sum(p.nbytes for p in trained)]))


def run(name: str, directory: Path, launcher: str = "") -> list[int]:
    """Returns the highest peak of any worker, and the trained bytes."""
    command = [*launcher.split(), sys.executable, os.path.abspath(__file__), "train", name]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    return max(json.loads(file.read_text()) for file in directory.glob("result-*.json"))


def measure(name: str) -> bool:
    """Prints the results for one model, and returns whether they are acceptable."""
    flags = f"--run-dir run --workers {WORKERS} --mode fedavg --no-shared-memory"
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        alone, trained = run(name, directory)
        peak, _ = run(name, directory, f"windlass train {flags} --")
        events = map(json.loads, (directory / "run/events.jsonl").read_text().splitlines())
        totals = {event["point"]: event for event in events if event["event"] == "evaluation point"}
        summary = json.loads((directory / "run/summary.json").read_text())
    print(f"{name}: {trained:,} bytes are trained")
    print(f"  peak memory: {peak / 1e6:.0f} MB, and {alone / 1e6:.0f} MB alone, ratio {peak / alone:.3f}")
    is_within = peak <= MEMORY_RATIO_MAX * alone
    for direction in "up", "down":
        key = f"wire_bytes_{direction}"
        # Each round ends with an evaluation point. The first one includes connecting.
        per_round = (totals[ROUNDS[name]][key] - totals[1][key]) / (ROUNDS[name] - 1) / WORKERS
        print(
            f"  {direction}: {per_round:,.0f} bytes per worker and round, ratio {per_round / trained:.3f}; "
            f"{summary[key] // WORKERS:,} in the whole run",
            flush=True,
        )
        is_within &= per_round <= TRAFFIC_RATIO_MAX * trained
    # The limits are not meant for a head of 20 kB, where the fixed headers of each shard matter.
    return is_within or name != "gpt2"


if __name__ == "__main__":
    match sys.argv[1:] or list(ROUNDS):
        case ["train", model_name]:
            train(model_name)
        case names if set(names) <= ROUNDS.keys():
            sys.exit(False in [measure(name) for name in names])
        case _:
            sys.exit(__doc__)
