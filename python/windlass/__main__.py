"""Runs an unmodified PyTorch or Keras script: `windlass train --workers 4 -- python -m windlass train.py`.

If the script opens a process group, it runs as under torchrun, with the backend "windlass". Otherwise
Windlass trains the modules whose parameters the script's optimizers update, and partitions its data loaders.
In a Keras script, it partitions the data of each `fit`, and adds its callback.
"""

import functools
import importlib.util
import os
import runpy
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

from ._runtime import _environment, _files, _torchrun, _unseeded
from ._runtime._imports import after_import, before_import
from ._runtime._launcher import Launcher, is_alone, launcher
from ._session import session
from ._state import _random
from ._windlass import Refused

if TYPE_CHECKING:
    from .torch._drivers._automatic import Automatic

_USAGE = "usage: python -m windlass (SCRIPT | -m MODULE) [ARGUMENT]..."
# The adapter patches modules of these libraries, so it must not be imported while one of those is running.
_PYTORCH_LIBRARIES = ("accelerate", "datasets", "lightning", "pytorch_lightning", "transformers")
_automatic: "Automatic | None" = None


def main() -> None:
    """Runs the script named on the command line."""
    del sys.argv[0]
    if sys.argv in ([], ["-m"]):
        sys.exit(_USAGE)
    link = None if _torchrun.is_inside_torchrun() else launcher()
    if link is not None:
        _torchrun.set_variables(link)
    if not is_alone() and importlib.util.find_spec("torch") is not None:
        _await_pytorch(link)
    if link is not None and not _torchrun.expects_process_group():
        after_import("keras", _share_fits)
        after_import("tensorflow", _random.seed_tensorflow)
        _files.install(link, link.scratch, _torchrun.run_again_with)
        _environment.watch(on_rank=_files.end)
        if _random.has_run_seed():
            _unseeded.install(link.seed)
    try:
        _run_script()
        _files.retry_setup("has ended without training")
    except SystemExit as error:
        _files.retry_setup(f"has exited with {error.code!r}")
        raise
    except Exception as error:
        _files.retry_setup(f"has failed ({type(error).__name__}: {error})")
        _files.explain(error)
        if link is not None and _lacks_gpus(link):
            _torchrun.run_again(f"it may need all GPUs of the node ({type(error).__name__}: {error})")
        if link is not None and link.is_site and "world size" in str(error):
            error.add_note("hint: a site has one process, unless you pass `--nproc-per-worker N`")
        if link is not None and not link.has_joined and isinstance(error.__context__, Refused):
            # Lightning's teardown fails after a refusal, and its traceback would bury the remedy.
            raise error.__context__ from None
        raise
    if _automatic is not None:
        _automatic.after_script()


def _run_script() -> None:
    if sys.argv[0] == "-m":
        del sys.argv[0]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
        runpy.run_path(sys.argv[0], run_name="__main__")


def _share_fits(keras: ModuleType) -> None:
    if (original := getattr(keras.Model, "fit", None)) is None:
        return

    @functools.wraps(original)
    def fit(*args: Any, **kwargs: Any) -> Any:
        from .keras._automatic import fit

        return fit(original, *args, **kwargs)

    keras.Model.fit = fit


def _await_pytorch(link: Launcher | None) -> None:
    """PyTorch takes seconds and hundreds of megabytes to import, and a Keras script may not need it."""

    def import_adapter(_: ModuleType) -> None:
        importlib.import_module("windlass.torch")

    after_import("windlass.torch", lambda _: _install(link))
    after_import("torch", import_adapter)
    for library in _PYTORCH_LIBRARIES:
        before_import(library, import_adapter)


def _install(link: Launcher | None) -> None:
    global _automatic
    import torch

    from .torch._drivers._automatic import Automatic

    _automatic = automatic = None if _torchrun.expects_process_group() else session.activate(Automatic)

    def before_process_group() -> None:
        _files.end()
        if link is not None and _lacks_gpus(link):
            _torchrun.run_again("its process group needs all GPUs of the node")
        if (
            link is not None
            and automatic is not None
            and automatic.has_guessed_length
            and not link.has_joined
        ):
            _torchrun.run_again("it got a partitioned len(loader) before it opened its process group")
        if link is not None:
            _torchrun.note_repeated_local_rank(link)

    if link is not None and torch.distributed.is_available():
        from .torch import _distributed

        _distributed.substitute_backends(before_process_group)


def _lacks_gpus(link: Launcher) -> bool:
    """Each worker sees only its own GPUs at first, so that "cuda" is a different device in each."""
    return link.all_gpus is not None and not (link.has_joined or _torchrun.expects_process_group())


main()
