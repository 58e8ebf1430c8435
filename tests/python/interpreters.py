"""Chooses the command that runs a test's script. Importing PyTorch takes longer than most scripts run."""

import atexit
import fcntl
import functools
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
import zlib
from pathlib import Path

# conftest.py sets this for each test.
may_fork = False
_FORK_SERVER = Path(__file__).with_name("fork_server")
_DIRECTORY_VARIABLE = "TEST_FORK_SERVERS"
# The modules that the fork server also imports for a script that mentions a library.
_MODULES = {"transformers": "transformers.trainer", "lightning": "lightning", "opacus": "opacus"}


def python_for(source):
    """Returns the interpreter for a script. A script that does not use PyTorch never finds it imported."""
    if "keras" in source:
        return sys.executable if "KERAS_BACKEND" in source else keras_python()
    if "torch" not in source:
        return sys.executable
    return torch_python(*(module for library, module in _MODULES.items() if library in source))


def torch_python(*modules, **variables):
    """Returns an interpreter that has imported PyTorch and these modules, if the test allows that."""
    # Every optimizer imports Dynamo.
    return _start_fork_server("torch._dynamo", *modules, **variables) if _can_fork() else sys.executable


def keras_python():
    """Like `torch_python`, for Keras with the backend that the script's environment selects."""
    if not (_can_fork() and importlib.util.find_spec("keras")):
        return sys.executable
    _start_fork_server("keras", KERAS_BACKEND="jax")
    return _start_fork_server("keras", KERAS_BACKEND="torch")


def _can_fork():
    return may_fork and sys.platform == "linux"


def _share_fork_servers():
    """Lets all processes of this pytest run use the same servers, which end when the first process does."""
    directory = os.environ[_DIRECTORY_VARIABLE] = tempfile.mkdtemp(prefix="windlass-fork-")
    os.mkfifo(lifeline := Path(directory, "lifeline"))
    atexit.register(shutil.rmtree, directory)
    atexit.register(os.close, os.open(lifeline, os.O_RDWR))


@functools.cache
def _start_fork_server(*modules, **variables):
    shared = Path(os.environ[_DIRECTORY_VARIABLE])
    # The servers for the backends of Keras share a client.
    others = {name: value for name, value in variables.items() if name != "KERAS_BACKEND"}
    directory = shared / f"{zlib.crc32(repr((modules, others)).encode()):x}"
    directory.mkdir(exist_ok=True)
    client = directory / "python"
    with (directory / "lock").open("w") as lock, (shared / "lifeline").open() as lifeline:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # The launcher sets the hash seed for its default seed.
        environment = os.environ | {"PYTHONHASHSEED": "1", "FAKEGPU": "", "HF_HUB_OFFLINE": "1"} | variables
        address = f"{client}.socket{environment['FAKEGPU']}{variables.get('KERAS_BACKEND', '')}"
        if not os.path.exists(address):
            command = [sys.executable, _FORK_SERVER / "server.py", address, *modules]
            server = subprocess.Popen(command, env=environment, stdin=lifeline, stdout=subprocess.PIPE)
            assert server.stdout.readline() == b"ready\n", "the fork server has failed to start"
        if not client.exists():
            client.write_text(f"#!{sys.executable} -IS\n{(_FORK_SERVER / 'client.py').read_text()}")
            client.chmod(0o755)
    return str(client)


if _DIRECTORY_VARIABLE not in os.environ:
    _share_fork_servers()
