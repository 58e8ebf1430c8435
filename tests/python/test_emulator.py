"""The emulated GPUs enforce the rules that the other GPU tests rely on."""

from pathlib import Path

import gpus
import pytest

pytestmark = [*gpus.marks, gpus.emulated_only]


@pytest.mark.parametrize("kind", ["cuda", pytest.param(gpus.OTHER, marks=pytest.mark.slow)])
def test_the_emulator_follows_the_rules_of_cuda(workspace, kind):
    rules = Path(__file__).with_name("emulator") / "rules.py"
    assert "ok test_counters" in workspace.run(gpus.python(kind), rules, env=gpus.environment(2, kind)).stdout


@pytest.mark.parametrize("visible", [[], ["3"], ["2", "0", "5"]])
def test_each_process_reads_its_visible_devices_once(workspace, visible):
    script = gpus.write(
        workspace,
        """
        import os, fakegpu, torch

        assert not torch.cuda.is_initialized()
        if torch.cuda.is_available():
            torch.ones(1, device=torch.cuda.device_count() - 1)
        os.environ["CUDA_VISIBLE_DEVICES"] = "0,1"
        print(torch._C._cuda_getDeviceCount(), fakegpu.contexts())
    """,
    )
    environment = gpus.environment() | {"CUDA_VISIBLE_DEVICES": ",".join(visible)}
    assert workspace.run(*script, env=environment).stdout == f"{len(visible)} {visible[-1:]}\n"
