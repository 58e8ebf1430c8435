"""Stands in for `python`. The fork server runs the script, and this process exits as the script does."""

import marshal
import os
import signal
import socket
import sys

# A server has imported PyTorch with one kind of emulated GPU or with none, or Keras with one backend.
addresses = [
    f"{__file__}.socket{os.environ.get('FAKEGPU', '')}{b}" for b in ("", os.environ.get("KERAS_BACKEND"))
]
if (address := next(filter(os.path.exists, addresses), None)) is None:
    os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
# The launcher signals the whole process group, so the script decides what these do.
for number in signal.SIGINT, signal.SIGTERM:
    signal.signal(number, signal.SIG_IGN)
server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
server.connect(address)
request = sys.argv[1:], dict(os.environ), os.getcwd(), os.getpgrp()
socket.send_fds(server, [marshal.dumps(request)], [0, 1, 2])
code = int(server.recv(16))
if code < 0:
    if -code != signal.SIGKILL:
        signal.signal(-code, signal.SIG_DFL)
    os.kill(os.getpid(), -code)
os._exit(code)
