"""Skips most full garbage collections in the Python processes that tests start.

They take a fifth of the time of a short PyTorch script, and the suite starts hundreds of those. With `--all`,
conftest.py leaves this file out, so that scripts run and exit exactly as they do for users.
"""

import atexit
import gc

gc.set_threshold(*gc.get_threshold()[:2], 1000)
atexit.register(gc.freeze)
