"""Imports libraries once, and forks a process for each request of client.py, until standard input closes.

A script gets its client's arguments, environment, directory, streams and process group. Its parent is not
the launcher, and variables that are read at startup, such as PYTHONHASHSEED, keep the server's values.
A script that succeeds runs its exit handlers, but no finalizers.
Mark tests that depend on these with `fresh_interpreter`.
"""

import atexit
import contextlib
import gc
import importlib
import marshal
import multiprocessing.process
import os
import runpy
import select
import signal
import socket
import sys
import threading
import types
from pathlib import Path

import numpy as np


def accept(path):
    """Returns a client's connection, in a new process for each client."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen(64)
        # Collections in the scripts then skip PyTorch's objects, and do not copy their pages.
        gc.freeze()
        gc.enable()
        print("ready", flush=True)
        while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
            client, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return client
            client.close()
    os._exit(0)


def supervise(script, client):
    """Reports the script's exit code to the client, or kills the script if the client dies first."""

    def kill_when_disconnected():
        with contextlib.suppress(OSError):
            client.recv(1)
        os.kill(script, signal.SIGKILL)

    threading.Thread(target=kill_when_disconnected).start()
    # The script is not reaped, so its process id cannot be reused while this process lives.
    ended = os.waitid(os.P_PID, script, os.WEXITED | os.WNOWAIT)
    with contextlib.suppress(OSError):
        client.send(b"%d" % (ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status))
    os._exit(0)


def adopt(streams, environment, directory, group):
    """Makes this process resemble one that the client's parent has started."""
    # torchrun starts its processes in new sessions, which cannot be joined.
    with contextlib.suppress(PermissionError):
        os.setpgid(0, group)
    os.chdir(directory)
    # A spawned process looks for the script there.
    multiprocessing.process.ORIGINAL_DIR = directory
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.clear()
    os.environ.update(environment)
    if emulator := sys.modules.get("fakegpu"):
        emulator.forget_devices()
    sys.stdout.reconfigure(line_buffering=True, write_through=True)
    sys.path[1:1] = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    # Otherwise all workers would draw the same numbers, which would hide bugs. `random` reseeds itself.
    np.random.set_bit_generator(np.random.MT19937())
    if torch := sys.modules.get("torch"):
        torch.seed()


def run(arguments):
    """Does what `python ARGUMENTS` does."""
    sys.orig_argv = [sys.executable, *arguments]
    if arguments[0] == "-u":
        del arguments[0]
    if arguments[0] == "-m":
        sys.argv, sys.path[0] = arguments[1:], os.getcwd()
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
        return
    file = Path(arguments[0]).absolute()
    sys.argv, sys.path[0] = arguments, str(file.parent)
    # runpy would free the script's variables before its exit handlers run.
    script = sys.modules["__main__"] = types.ModuleType("__main__")
    script.__file__ = str(file)
    exec(compile(file.read_bytes(), file, "exec"), vars(script))


def skip_finalization(has_succeeded):
    """Freeing PyTorch's modules takes longer than most scripts run."""
    if has_succeeded.is_set():
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)


def main():
    # The first handler runs last.
    atexit.register(skip_finalization, has_succeeded := threading.Event())
    # Collecting garbage would only slow down the imports.
    gc.disable()
    for module in sys.argv[2:]:
        importlib.import_module(module)
    with accept(sys.argv[1]) as client:
        request, streams, *_ = socket.recv_fds(client, 1 << 18, 3)
        if script := os.fork():
            supervise(script, client)
    arguments, *context = marshal.loads(request)
    adopt(streams, *context)
    run(arguments)
    has_succeeded.set()


main()
