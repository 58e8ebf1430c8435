"""Finds the user's own source files, so that `windlass compare` can tell when one has been edited."""

import inspect
import os
import sys
import sysconfig


def user_sources() -> list[str]:
    """Returns the paths of the loaded modules, except the standard library and installed packages."""
    libraries = (sysconfig.get_path("stdlib") + os.sep, os.path.dirname(__file__) + os.sep)
    paths = set()
    for module in list(sys.modules.values()):
        # This bypasses __getattr__ and __getattribute__, which lazy modules use to import their contents.
        file = inspect.getattr_static(module, "__file__", None)
        if isinstance(file, str):
            paths.add(os.path.abspath(file))
    return sorted(
        path
        for path in paths
        if not path.startswith(libraries)
        and {"site-packages", "dist-packages"}.isdisjoint(path.split(os.sep))
        # JSON cannot carry a path that is not valid Unicode, and some modules have a made-up __file__.
        and path.isprintable()
        and os.path.isfile(path)
    )
