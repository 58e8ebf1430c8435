"""Matches a site's tensors with those of its study, whose script may wrap or order the model differently."""

import os
from collections.abc import Collection, Sequence

from .._errors import note
from ._replica import Replica
from ._variables import Variables


def match(replica: Replica, study: Sequence[str]) -> dict[str, str]:
    """Returns `Replica.study_names`, given the study's variables. It is empty if the models differ."""
    own = Variables(replica, "updates").names
    own_prefix, prefix = _wrapper_prefixes(own, study)
    ordered = [own_prefix + name.removeprefix(prefix) for name in study]
    if sorted(ordered) != sorted(own):
        return {}
    if own_prefix != prefix:
        note(f"the script's tensors {own_prefix}* are named {prefix}* in the study and in its model files")
    names = [*ordered, *replica.kinds(), *replica.saved_outline()]
    return {name: prefix + name.removeprefix(own_prefix) for name in names if name.startswith(own_prefix)}


def _wrapper_prefixes(own: Collection[str], study: Collection[str]) -> list[str]:
    """Returns the module paths in which all names differ, such as "model." and ""."""
    paths = [list(os.path.commonprefix([name.split(".")[:-1] for name in names])) for names in (own, study)]
    while all(paths) and paths[0][-1] == paths[1][-1]:
        paths = [path[:-1] for path in paths]
    return ["".join(f"{module}." for module in path) for path in paths]
