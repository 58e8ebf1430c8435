"""The entry point of `python -m windlass.flower`."""

from ._main import main

main()
