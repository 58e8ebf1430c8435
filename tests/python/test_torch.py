"""Trains small models of PyTorch under `windlass train`, and compares them with the script alone."""

import copy
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
import unittest
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import nn

# Trains on examples in their order, and prints the values.
SCRIPT = """
import torch, windlass, windlass.torch
from torch import nn
torch.manual_seed(0)
x = torch.randn(480, 6)
data = torch.utils.data.TensorDataset(x, (x.sum(1) > 0).long())
loader = torch.utils.data.DataLoader(data, batch_size=16, shuffle=SHUFFLE, num_workers=1)
model = nn.Sequential(nn.Linear(6, 8), LAYER, nn.Tanh(), nn.Linear(8, 2))
optimizer = torch.optim.OPTIMIZER
loader = windlass.torch.join(model, optimizer, loader, overlap=OVERLAP)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
for epoch in range(2):
    for number, (a, b) in enumerate(loader):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(a), b).backward()
        BEFORE
        optimizer.step()
        AFTER
    schedule.step()
windlass.torch.finish(model)
values = torch.cat([v.flatten().float() for v in model.state_dict().values()])
print("values", " ".join(map(str, values.tolist())))
"""

# Trains with the habits that its arguments name, first joined and killed half way, then alone.
HABITS = """
import os, sys, torch, windlass.torch
def train(joins, has=sys.argv.__contains__):
    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(torch.randn(160, 8), batch_size=4)
    loader = list(loader) if has("list") else loader
    model = torch.nn.Linear(8, 1)
    model.register_buffer("mask", torch.tensor([0, -torch.inf]))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, fused=has("scaled"))
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
    scaler = torch.amp.GradScaler("cpu", enabled=has("scaled"))
    if joins:
        loader = windlass.torch.join(model, optimizer, loader, scheduler=schedule)
    for number, x in enumerate(loader):
        if number == 22 and not os.path.exists("killed"):
            open("killed", "w"); os.kill(os.getpid(), 9)
        scaler.scale((model(x) - model.mask.exp().sum()).square().mean()).backward()
        if number % 4 == 3:
            scaler.step(optimizer); scaler.update(); optimizer.zero_grad(); schedule.step()
    if joins:
        windlass.torch.finish(model)
    return model.state_dict()
torch.testing.assert_close(train(True), train(False), atol=1e-6, rtol=0)
"""

# Knows nothing of Windlass, looks at a batch first, and adds 1 in each step.
UNCHANGED = """
import torch
loader = torch.utils.data.DataLoader(torch.ones(22, 1).double())
next(iter(loader))
model = torch.nn.Linear(1, 1, bias=False).double()
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
for x in loader:
    optimizer.zero_grad(); (-model(x)).sum().backward(); optimizer.step()
"""


def diloco(every, rate, momentum):
    """What two workers learn by the script above, in PyTorch alone (Douillard et al. 2023, algorithm 1)."""
    torch.manual_seed(0)
    x = torch.randn(480, 6)
    y = (x.sum(1) > 0).long()
    model = nn.Sequential(nn.Linear(6, 8), nn.Identity(), nn.Tanh(), nn.Linear(8, 2))
    shared = [p.detach().clone() for p in model.parameters()]
    outer = torch.optim.SGD(shared, lr=rate, momentum=momentum, nesterov=True)
    workers = [copy.deepcopy(model) for _ in range(2)]
    optimizers = [torch.optim.SGD(w.parameters(), lr=0.1, momentum=0.9) for w in workers]
    for step in range(30):
        for rank, (worker, optimizer) in enumerate(zip(workers, optimizers, strict=True)):
            optimizer.param_groups[0]["lr"] = 0.1 if step < 15 else 0.05
            batch = torch.arange(rank, 480, 2)[step % 15 * 16 :][:16]
            optimizer.zero_grad()
            nn.functional.cross_entropy(worker(x[batch]), y[batch]).backward()
            optimizer.step()
        if (step + 1) % every == 0:
            for value, *mine in zip(shared, *(w.parameters() for w in workers), strict=True):
                value.grad = value - torch.stack([m.detach() for m in mine]).mean(0)
            outer.step()
            for worker in workers:
                for mine, value in zip(worker.parameters(), shared, strict=True):
                    mine.data.copy_(value)
    return torch.cat([value.flatten() for value in shared]).tolist()


class Torch(unittest.TestCase):
    """Each script runs in a folder of its own."""

    def train(
        self,
        *flags,
        layer="nn.Identity()",
        overlap=False,
        shuffle=False,
        before="pass",
        after="pass",
        optimizer,
    ):
        """How the script has ended; without flags it runs alone."""
        words = {
            "SHUFFLE": str(shuffle),
            "LAYER": layer,
            "OVERLAP": str(overlap),
            "OPTIMIZER": optimizer,
            "BEFORE": before,
            "AFTER": after,
        }
        script = SCRIPT
        for word, text in words.items():
            script = script.replace(word, text)
        launcher = ["windlass", "train", *flags, "--"] if flags else []
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "script.py").write_text(script)
            command = [*launcher, sys.executable, "script.py"]
            return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100)

    def values(self, *flags, **how):
        """The values of the trained model."""
        done = self.train(*flags, **how)
        self.assertEqual(done.returncode, 0, done.stderr)
        return [float(value) for value in re.search(r"^values (.*)$", done.stdout, re.MULTILINE)[1].split()]

    def assert_close(self, found, expected, within):
        self.assertLess(max(abs(a - b) for a, b in zip(found, expected, strict=True)), within)

    def result(self, script, flags, arguments):
        """The model that the servers have after a script."""
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "script.py").write_text(script)
            command = [
                *f"windlass train --run-dir run {flags} --".split(),
                sys.executable,
                *arguments.split(),
            ]
            done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100)
            self.assertEqual(done.returncode, 0, done.stderr)
            return load_file(Path(folder, "run/model.safetensors"))

    def test_accumulation_schedulers_scalers_and_masks_survive_a_restart(self):
        for habit in "list", "scaled":
            self.assertEqual(
                set(self.result(HABITS, "--workers 1", f"script.py {habit}")), {"weight", "bias"}
            )

    def test_the_last_steps_of_an_unchanged_script_count(self):
        result = self.result(
            UNCHANGED, "--workers 2 --every 5 --optimizer sgd --rate 1", "-m windlass script.py"
        )
        self.assertEqual(result["weight"].item(), 11)

    def test_one_worker_trains_as_the_script_alone(self):
        groups = "[{'params': model[0].parameters()}, {'params': model[3].parameters(), 'lr': 0.02}]"
        for optimizer in [
            f"SGD({groups}, lr=0.1, momentum=0.9, nesterov=True)",
            "Adadelta(model.parameters())",
        ]:
            with self.subTest(optimizer=optimizer):
                alone = self.values(optimizer=optimizer)
                self.assert_close(self.values("--workers", "1", optimizer=optimizer), alone, 1e-6)

    def test_workers_that_train_by_themselves_do_what_diloco_does(self):
        optimizer = "SGD(model.parameters(), lr=0.1, momentum=0.9)"
        flags = ["--workers", "2", "--mode", "diloco", "--push-codec", "f32", "--pull-codec", "f32"]
        found = self.values(*flags, "--every", "5", optimizer=optimizer)
        self.assert_close(found, diloco(every=5, rate=0.7, momentum=0.9), 1e-5)

    def test_processes_of_torchrun_are_one_worker(self):
        script = """
        import torch, torch.distributed as dist, windlass.torch
        dist.init_process_group("gloo")
        torch.manual_seed(dist.get_rank())
        x = torch.randn(480, 6)
        data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True))
        sampler = torch.utils.data.distributed.DistributedSampler(data)
        loader = torch.utils.data.DataLoader(data, batch_size=8, sampler=sampler)
        model = torch.nn.Linear(6, 1)
        model = torch.nn.parallel.DistributedDataParallel(model)
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
        loader = windlass.torch.join(model, optimizer, loader)
        for epoch in range(4):
            for a, b in loader:
                optimizer.zero_grad()
                (model(a) - b).square().mean().backward()
                optimizer.step()
        saves = windlass.torch.finish(model)
        values = torch.cat([v.detach().flatten() for v in model.parameters()])
        others = [torch.empty_like(values) for _ in range(2)]
        dist.all_gather(others, values)
        assert torch.equal(*others)
        assert saves == (dist.get_rank() == 0 and windlass.rank() == 0)
        if saves: print("error", (values - torch.tensor([1.0] * 6 + [0])).abs().max().item())
        dist.destroy_process_group()
        """
        run = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            "--nproc-per-node=2",
            "script.py",
        ]
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "script.py").write_text(textwrap.dedent(script))
            train = ["windlass", "train", "--workers", "2", "--every", "5", "--", *run]
            done = subprocess.run(train, cwd=folder, capture_output=True, text=True, timeout=100)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertLess(float(re.search(r"^error (\S+)$", done.stdout, re.MULTILINE)[1]), 0.3)

    def test_running_means_are_shared_and_overlap_changes_no_bit(self):
        how = {"optimizer": "SGD(model.parameters(), lr=0.1)", "layer": "nn.BatchNorm1d(8)"}
        shared = self.values("--workers", "1", **how)
        self.assert_close(shared, self.values(**how), 1e-6)
        overlapped = self.values("--workers", "1", overlap=True, before="windlass.log(n=number)", **how)
        self.assertEqual(overlapped, shared)

    def test_what_would_train_another_model_is_refused_by_name(self):
        clip = "if number == 3: nn.utils.clip_grad_norm_(model.parameters(), 0.001)"
        for how, sentence in [
            ({"after": "optimizer.param_groups[0]['momentum'] = 0.5"}, "momentum has changed"),
            ({"overlap": True, "before": clip}, "the gradient of 0.weight was changed after backward()"),
            ({"overlap": True, "before": "model(a).sum().backward()"}, "3.bias got a second gradient"),
            (
                {"layer": "nn.Linear(8, 8).requires_grad_(False)", "after": "model.requires_grad_()"},
                "1.weight was frozen",
            ),
        ]:
            with self.subTest(sentence):
                done = self.train("--workers", "1", optimizer="SGD(model.parameters(), lr=0.1)", **how)
                self.assertEqual(done.returncode, 5)
                self.assertIn(sentence, done.stderr)

    def test_a_worker_that_is_killed_changes_nothing_in_sync(self):
        how = {"optimizer": "Adam(model.parameters(), lr=0.01)", "shuffle": True}
        die = (
            "import os, pathlib\n"
            "        once = pathlib.Path('once')\n"
            "        if windlass.rank() == 1 and epoch == 1 and number == 4 and not once.exists():\n"
            f"            once.touch(); os.kill(os.getpid(), {int(signal.SIGKILL)})"
        )
        undisturbed = self.values("--workers", "2", **how)
        self.assertEqual(self.values("--workers", "2", after=die, **how), undisturbed)


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"
    unittest.main()
