"""Time that a small GPT takes over slow links on two machines: by DDP over gloo, torchft, and Windlass.

    tests/clusters/cluster.sh python $PWD/benches/peers/links.py MBIT [STEPS [WAY]]

The machines are those of cluster.sh, whose links are slowed down. Each has one worker with one thread.
"""

import os
import re
import shutil
import socket
import subprocess
import sys
import sysconfig
import time
from pathlib import Path
from typing import Any

HOSTS = ["n1", "n2"]


def work(way: str, steps: int) -> None:
    """Trains as one of the workers, and prints the held-out loss and the time every 50 steps."""
    import torch
    from torch import nn

    torch.set_num_threads(1)
    torch.manual_seed(0)
    length, width = 64, 128
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = torch.frombuffer(bytearray(b"".join(file.read_bytes() for file in files)), dtype=torch.uint8)
    text = text[: len(text) // (length + 1) * (length + 1)].view(-1, length + 1)
    text = text[torch.randperm(len(text))]

    class Gpt(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            layer = nn.TransformerEncoderLayer(
                width, 4, 4 * width, 0.0, "gelu", batch_first=True, norm_first=True
            )
            self.token, self.place = nn.Embedding(256, width), nn.Embedding(length, width)
            self.blocks = nn.TransformerEncoder(layer, 3, enable_nested_tensor=False)
            self.out = nn.Linear(width, 256)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            mask = nn.Transformer.generate_square_subsequent_mask(length)
            seen = self.token(x[:, :-1].long()) + self.place.weight
            found = self.out(self.blocks(seen, mask)).flatten(0, 1)
            return nn.functional.cross_entropy(found, x[:, 1:].flatten().long())

    model = net = Gpt()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    if way == "ddp":
        torch.distributed.init_process_group("gloo")
        rank = torch.distributed.get_rank()
        net = nn.parallel.DistributedDataParallel(model)
    elif way == "torchft":
        rank = int(os.environ["REPLICA"])
        together = torchft_diloco(model, optimizer)
        together.__enter__()
    else:
        import windlass
        import windlass.torch

        windlass.torch.join(model, optimizer)
        rank = windlass.rank()
    spent = 0.0
    for step in range(1, steps + 1):
        began = time.perf_counter()
        at = 512 + (2 * step + rank) * 16
        optimizer.zero_grad()
        net(text[at : at + 16]).backward()
        optimizer.step()
        spent += time.perf_counter() - began
        if rank == 0 and (step % 50 == 0 or step == steps):
            with torch.no_grad():
                print(f"{way} {step} steps {spent:.1f} s loss {model(text[:512]).item():.4f}", flush=True)
    if way == "ddp":
        torch.distributed.destroy_process_group()
    elif way == "diloco":
        windlass.torch.finish(model)
    # torchft's threads would wait for each other.
    os._exit(0)


def torchft_diloco(model: Any, optimizer: Any) -> Any:
    """What torchft needs for the same: a store and a manager, beside the lighthouse."""
    from datetime import timedelta

    import torch
    import torchft
    from torchft.checkpointing.http_transport import HTTPTransport
    from torchft.local_sgd import DiLoCo

    store = torch.distributed.TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    parts = {"model": model, "inner": optimizer, "outer": outer}
    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=60)),
        use_async_quorum=False,
        min_replica_size=2,
        load_state_dict=lambda state: [part.load_state_dict(state[name]) for name, part in parts.items()],
        state_dict=lambda: {name: part.state_dict() for name, part in parts.items()},
        replica_id=f"replica-{os.environ['REPLICA']}",
        timeout=timedelta(seconds=60),
        store_addr=socket.gethostname(),
        store_port=store.port,
        rank=0,
        world_size=1,
        checkpoint_transport=HTTPTransport(timeout=timedelta(seconds=60), num_chunks=0),
    )
    together = DiLoCo(manager, [model], optimizer, outer, sync_every=50, backup_device=torch.device("cpu"))
    together.store = store
    return together


def on(host: str, *command: str) -> list[str]:
    """The command on this machine."""
    return ["nsenter", f"--net=/run/hosts/{host}.net", f"--uts=/run/hosts/{host}.name", *command]


def limit_links(mbit: str) -> None:
    """Limits both directions of each node's link to this rate."""
    limit = ["root", "tbf", "rate", f"{mbit}mbit", "burst", "64k", "latency", "200ms"]
    for host in HOSTS:
        subprocess.run(on(host, "tc", "qdisc", "replace", "dev", "eth0", *limit), check=True)
        subprocess.run(["tc", "qdisc", "replace", "dev", host, *limit], check=True)


def main(mbit: str, steps: str = "300", only: str = "") -> None:
    """Slows the links down, and trains in both ways."""
    limit_links(mbit)
    script = [sys.executable, os.path.abspath(__file__), "work"]
    address = {"MASTER_ADDR": "10.78.0.11", "MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": "eth0"}
    join = [
        "windlass",
        "join",
        "run",
        "--workers",
        "2",
        "--mode",
        "diloco",
        "--sync-every",
        "50",
        "--in-flight",
        "2",
    ]
    ways = [
        ("ddp", [*script, "ddp", steps], {**address, "WORLD_SIZE": "2"}),
        ("diloco", [*join, "--", *script, "diloco", steps], {}),
    ]
    if shutil.which("torchft_lighthouse"):
        lighthouse = [
            "torchft_lighthouse",
            "--min_replicas=2",
            "--join_timeout_ms=10000",
            "--bind=[::]:29510",
        ]
        subprocess.Popen(on("n1", *lighthouse), stderr=subprocess.DEVNULL)
        more = {"TORCHFT_LIGHTHOUSE": "http://n1:29510", "GLOO_SOCKET_IFNAME": "eth0"}
        ways.append(("torchft", [*script, "torchft", steps], more))
    for way, command, more in [way for way in ways if way[0] in (only or way[0])]:
        running = [
            subprocess.Popen(
                on(host, *command),
                env={
                    **os.environ,
                    **more,
                    "RANK": str(rank),
                    "WINDLASS_RANK": str(rank),
                    "REPLICA": str(rank),
                },
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            for rank, host in enumerate(HOSTS)
        ]
        said = [process.communicate()[0] for process in running]
        print("\n".join(re.findall(rf"^{way} .*", said[0], re.MULTILINE)) or said[0][-3000:], flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "work":
        work(sys.argv[2], int(sys.argv[3]))
    else:
        main(*sys.argv[1:])
