"""Tests the full-screen mode of `windlass top` in a pseudo-terminal."""

import os
import pty
import select
import signal
import subprocess
import termios

import pytest
from workspace import TIMEOUT, until

pytestmark = pytest.mark.ci

ENTER_FULL_SCREEN, LEAVE_FULL_SCREEN, SHOW_CURSOR = "\x1b[?1049h", "\x1b[?1049l", "\x1b[?25h"
ENDLESS_SCRIPT = """
    import time, numpy as np, windlass
    run = windlass.join({"w": np.zeros(4)})
    (w,) = run.arrays()
    while True:
        (w,) = run.share([w + 1], examples=8)
        time.sleep(0.05)
"""


@pytest.mark.first(1)
@pytest.mark.parametrize(
    ("key", "code"), [(b"q", 0), (b"\x03", 130), (None, 130)], ids=["q", "ctrl-c", "sigterm"]
)
def test_top_draws_a_script_run_and_restores_the_terminal(workspace, key, code):
    run = workspace.start(
        "windlass", "train", "--run-dir", "run", "--workers", 1, "--", *workspace.write(ENDLESS_SCRIPT)
    )
    run.until(lambda: workspace.events("progress"))
    controller, terminal = pty.openpty()
    for descriptor in controller, terminal:
        workspace.callback(os.close, descriptor)
    termios.tcsetwinsize(terminal, (24, 100))
    settings = termios.tcgetattr(terminal)
    # In a new session, `top` cannot reach the terminal in which the tests run.
    top = subprocess.Popen(
        ["windlass", "top", "run"],
        cwd=workspace.path,
        stdin=terminal,
        stdout=terminal,
        start_new_session=True,
    )
    workspace.callback(top.kill)
    output = bytearray()

    def screen():
        while select.select([controller], [], [], 0)[0]:
            output.extend(os.read(controller, 1 << 16))
        return output.decode(errors="replace")

    until(lambda: "SHARD" in screen())
    assert screen().startswith(ENTER_FULL_SCREEN) and "custom model" in screen()
    assert [word for word in ("epoch", "accuracy", "NaN", "%") if word in screen()] == []
    assert termios.tcgetattr(terminal) != settings
    if key is None:
        top.send_signal(signal.SIGTERM)
    else:
        os.write(controller, key)
    until(lambda: SHOW_CURSOR + LEAVE_FULL_SCREEN in screen())
    assert top.wait(TIMEOUT) == code
    assert termios.tcgetattr(terminal) == settings
    assert run.poll() is None
