"""Measures how soon a Hugging Face Trainer script reaches a held-out loss on two nodes with slow links.

    tests/clusters/cluster.sh python $PWD/benches/peers/trainer.py [--mbit N] [--steps N] [WINDLASS FLAG]...

The same script runs under torchrun with gloo, and then under `windlass join`. The target is torchrun's best
loss. Each node has one worker with one thread. Times start with the launch command, and omit evaluations.
"""

import argparse
import os
import re
import subprocess
import sys
import sysconfig
import time
from pathlib import Path
from typing import Any, NamedTuple

from links import HOSTS, limit_links, on

LENGTH, BATCH_SIZE, HELD_OUT, EVALUATE_EVERY = 64, 4, 256, 40
DILOCO = "--mode diloco --sync-every 20 --optimizer nesterov:mu=0.5"


class Evaluation(NamedTuple):
    """The held-out loss at one point of a run."""

    step: int
    seconds: float
    loss: float


def train(launched: float, steps: int, target: float) -> None:
    """Trains a GPT-2 of 3.2 million parameters on the bytes of Python's standard library."""
    import torch
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

    class Report(TrainerCallback):
        evaluating_seconds = 0.0

        def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any, **_: Any) -> None:
            self.evaluating_seconds += metrics["eval_runtime"]
            seconds = time.time() - launched - self.evaluating_seconds
            print(f"evaluation {state.global_step} {seconds} {metrics['eval_loss']}", flush=True)
            control.should_training_stop |= metrics["eval_loss"] <= target

    torch.manual_seed(0)
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = torch.frombuffer(bytearray(b"".join(file.read_bytes() for file in files)), dtype=torch.uint8)
    rows = text[: len(text) // LENGTH * LENGTH].view(-1, LENGTH).long()
    examples = [{"input_ids": row, "labels": row} for row in rows[torch.randperm(len(rows))]]
    config = GPT2Config(vocab_size=256, n_positions=LENGTH, n_embd=256, n_layer=4, n_head=4)
    arguments = TrainingArguments(
        "out",
        max_steps=steps,
        per_device_train_batch_size=BATCH_SIZE,
        per_device_eval_batch_size=32,
        learning_rate=5e-4,
        lr_scheduler_type="constant_with_warmup",
        warmup_steps=20,
        eval_strategy="steps",
        eval_steps=EVALUATE_EVERY,
        prediction_loss_only=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
        ddp_find_unused_parameters=False,
    )
    datasets = {"train_dataset": examples[HELD_OUT:], "eval_dataset": examples[:HELD_OUT]}
    Trainer(GPT2LMHeadModel(config), arguments, callbacks=[Report()], **datasets).train()


def launch(commands: list[list[str]], steps: int, target: float) -> list[Evaluation]:
    """Starts the script with one command on each node, and returns the evaluations of rank 0."""
    script = [os.path.abspath(__file__), "train", str(time.time()), str(steps), str(target)]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    processes = []
    for rank, (host, command) in enumerate(zip(HOSTS, commands, strict=True)):
        with open(f"{host}.log", "w") as log:
            variables = environment | {"WINDLASS_RANK": str(rank)}
            processes.append(
                subprocess.Popen(on(host, *command, *script), env=variables, stdout=log, stderr=log)
            )
    codes = [process.wait() for process in processes]
    logs = [Path(f"{host}.log").read_text() for host in HOSTS]
    if any(codes):
        sys.exit("\n".join(logs))
    found = re.findall(r"^evaluation (\S+) (\S+) (\S+)$", logs[0], re.MULTILINE)
    evaluations = [Evaluation(int(step), float(seconds), float(loss)) for step, seconds, loss in found]
    for step, seconds, loss in evaluations:
        print(f"step {step:4}  {seconds:6.1f} s  loss {loss:.4f}", flush=True)
    return evaluations


def main() -> None:
    """Runs both launchers, and prints the speedup."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--mbit", default="100", help="the rate of each link")
    parser.add_argument("--steps", type=int, default=400, help="the steps under torchrun")
    options, flags = parser.parse_known_args()
    limit_links(options.mbit)
    print("torchrun", flush=True)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", f"--master-addr={HOSTS[0]}"]
    baseline = launch([[*torchrun, f"--node-rank={rank}"] for rank in range(2)], options.steps, 0)
    target = min(baseline, key=lambda evaluation: evaluation.loss)
    join = ["windlass", "join", "run", "--workers", "2", *(flags or DILOCO.split())]
    print(*join, flush=True)
    last = launch([[*join, "--", sys.executable, "-m", "windlass"]] * 2, 4 * options.steps, target.loss)[-1]
    if last.loss > target.loss:
        sys.exit(f"Windlass did not reach a loss of {target.loss:.4f}")
    print(f"Windlass reached a loss of {target.loss:.4f} {target.seconds / last.seconds:.1f} times sooner")


if __name__ == "__main__":
    if sys.argv[1:2] == ["train"]:
        train(float(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]))
    else:
        main()
