"""The `%%windlass` cell magic, which runs a notebook cell as a training script."""

import atexit
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from ._errors import with_hint
from ._windlass import WindlassError


def train_cell(flags: str, cell: str) -> None:
    """Runs the cell as a script under `windlass train` with the given flags, and prints the output."""
    installed = Path(sys.executable).with_name("windlass")
    program = str(installed) if installed.exists() else shutil.which("windlass")
    if program is None:
        problem = f"cannot find the `windlass` program in {installed.parent} or on PATH"
        raise WindlassError(with_hint(problem, hint="install Windlass in the notebook kernel's environment"))
    # The script stays until the kernel exits, so that the printed commands to repeat or resume the run work.
    directory = tempfile.mkdtemp(prefix="windlass-cell-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    script = Path(directory, "cell.py")
    script.write_text(cell)
    command = [program, "train", *shlex.split(flags), "--", sys.executable, str(script)]
    # In a separate session, the launcher receives an interrupt only once: from the handler below.
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    ) as process:
        assert process.stdout is not None
        try:
            _print_lines(process.stdout)
        except KeyboardInterrupt:
            process.send_signal(signal.SIGINT)
            _print_lines(process.stdout)
    if process.returncode:
        raise WindlassError(f"`windlass train` exited with code {process.returncode}")


def _print_lines(lines: Any) -> None:
    for line in lines:
        print(line, end="", flush=True)


def load_ipython_extension(ipython: Any) -> None:
    """Registers the `%%windlass` cell magic. IPython calls this when you run `%load_ext windlass`.

    A cell that starts with `%%windlass FLAGS` runs as a script under `windlass train FLAGS`. The cell must be
    self-contained, because it cannot see the notebook's variables. A failed run raises `WindlassError`.

    Args:
        ipython: The active IPython shell.

    Example:
        get_ipython().run_line_magic("load_ext", "windlass")
    """
    ipython.register_magic_function(train_cell, magic_kind="cell", magic_name="windlass")
