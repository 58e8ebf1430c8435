"""Trains with windlass.ray on the three nodes of cluster.sh."""

import os
import subprocess
import sys
from pathlib import Path

PROGRAM = """
import json, windlass.ray
result = windlass.ray.train(
    ["python", "script.py"], storage_path=".", num_workers=3, flags=["--mode", "async", "--servers", "1"]
)
assert result.checkpoint.exists() and result.metrics["workers"] == 3, result
print("trained on", json.loads((result.path / "summary.json").read_text())["examples"], "examples")
"""
SCRIPT = """
import numpy as np, time, windlass
run = windlass.join({"w": np.zeros(4)})
for step in range(100):
    time.sleep(0.05)
    (w,) = run.share([run.arrays()[0] + 1], examples=1)
run.finish()
"""
Path("program.py").write_text(PROGRAM)
Path("script.py").write_text(SCRIPT)
os.environ |= {
    # Ray stores its token in the home directory, and temporary files on each node.
    "HOME": os.getcwd(),
    "RAY_TMPDIR": "/run/tmp",
    "RAY_USAGE_STATS_ENABLED": "0",
}
subprocess.run(["ray", "get-auth-token", "--generate"], check=True, stdout=subprocess.DEVNULL)
srun = ["srun", "--nodes=3", "--ntasks-per-node=1", "ray", "symmetric-run", "--address=n1:6379"]
done = subprocess.run([*srun, "--min-nodes=3", "--num-cpus=1", "--", "python", "program.py"])
sys.exit(done.returncode)
