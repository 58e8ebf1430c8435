"""Gives a test's child processes GPUs: real ones if PyTorch finds any, and otherwise those of emulator/.

pytestmark = gpus.marks
workspace.run(gpus.python(), "script.py", env=gpus.environment())
"""

import functools
import importlib.util
import os
import runpy
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import interpreters
import pytest
from workspace import requires

# The `kind` of an emulated PrivateUse1 device, which stands for MPS and XPU.
OTHER = "emu"
_TESTS = Path(__file__).parent
# The emulator implements C++ interfaces that change between versions.
_EMULATED_VERSION = "2.13"


def environment(gpus: int = 2, kind: str = "cuda") -> dict[str, str]:
    """Returns the variables that give a process this many GPUs. Skips the test if that is impossible."""
    if _can_emulate():
        return _emulator(kind) | {"CUDA_VISIBLE_DEVICES": ",".join(map(str, range(gpus)))}
    if kind != "cuda" or not real():
        pytest.skip(_NO_EMULATOR)
    if gpus > len(real()):
        pytest.skip(f"needs {gpus} GPUs")
    return {
        "PYTHONPATH": str(_TESTS),
        "CUDA_VISIBLE_DEVICES": ",".join(real()[:gpus]),
        # The tolerances of the tests assume float32.
        "NVIDIA_TF32_OVERRIDE": "0",
    }


def python(kind: str = "cuda") -> str:
    """Returns the interpreter to use with `environment`."""
    return interpreters.torch_python(**_emulator(kind)) if _can_emulate() else sys.executable


def write(workspace, source: str, kind: str = "cuda") -> list[str]:
    """Like `Workspace.write`, for a script that runs with `environment`."""
    (workspace.path / "script.py").write_text(textwrap.dedent(source))
    return [python(kind), "script.py"]


def up_to(gpus: int) -> int:
    """Returns this number, or that of the real GPUs if there are fewer."""
    return min(gpus, len(real()) or gpus)


@functools.cache
def real() -> list[str]:
    """Returns the GPUs that PyTorch finds on this machine, as CUDA_VISIBLE_DEVICES names them."""
    if not _has_cuda_build():
        return []
    command = [sys.executable, "-c", "import torch; print(torch.cuda.device_count())"]
    count, visible = int(subprocess.check_output(command)), os.environ.get("CUDA_VISIBLE_DEVICES")
    return visible.split(",")[:count] if visible else [str(gpu) for gpu in range(count)]


def _emulator(kind):
    return {"FAKEGPU": kind, "PYTHONPATH": f"{_TESTS / 'emulator'}{os.pathsep}{_TESTS}"}


@functools.cache
def _build():
    """Returns the variables of `torch.version`, without importing PyTorch."""
    spec = importlib.util.find_spec("torch")
    return runpy.run_path(str(Path(spec.origin).with_name("version.py"))) if spec else {}


def _has_cuda_build():
    return bool(_build().get("cuda") or _build().get("hip"))


def _can_emulate():
    is_supported = _build().get("__version__", "").startswith(f"{_EMULATED_VERSION}.")
    return is_supported and not _has_cuda_build() and sys.platform == "linux" and bool(shutil.which("g++"))


_NO_EMULATOR = f"emulated GPUs need Linux, g++ and a CPU-only build of PyTorch {_EMULATED_VERSION}"
marks = [pytest.mark.ci, pytest.mark.gpu, requires("torch")]
# For tests whose scripts import `fakegpu` or `fakenccl`.
emulated_only = pytest.mark.skipif(not _can_emulate(), reason=_NO_EMULATOR)
