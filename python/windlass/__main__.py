"""Runs an unmodified PyTorch script: `windlass train --workers 4 -- python -m windlass train.py`.

Windlass trains the modules whose parameters the script's optimizers update. In a loop that calls
`backward()`, a data loader yields this worker's partition. In any other loop, it yields all of its data.
"""

import os
import runpy
import sys

from ._launcher import is_alone


def main() -> None:
    """Runs the script named on the command line."""
    del sys.argv[0]
    if not sys.argv:
        sys.exit("usage: python -m windlass SCRIPT [ARGUMENT]...")
    if not is_alone():
        from .torch import _unchanged

        _unchanged.install()
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")


main()
