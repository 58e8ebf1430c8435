"""Loads the result of a run into PyTorch modules."""

import os
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import nn

from .._errors import refused
from .._state import _model_file
from .._state._table import TENSORS
from .._state._tables import tables_file, tensor_name
from ._model._replica import uncompiled
from ._tables._table_module import TableModule


def load(model: nn.Module | Sequence[nn.Module], path: str | os.PathLike[str]) -> None:
    """Loads a trained model together with its embedding tables, which must fit into this process's memory.

    Args:
        model: A model with the same architecture, or the list of models that was passed to `join`.
        path: A run directory, or a model file. The tables are read from the file next to the model file.

    Raises:
        Refused: If the files cannot be read.
        RuntimeError: If the files do not match the model, as in `load_state_dict`.

    Example:
        model = Recommender()
        windlass.torch.load(model, "runs/clicks")
    """
    file = Path(path) / "model.safetensors" if Path(path).is_dir() else Path(path)
    try:
        stored = _model_file.read(file) | _model_file.read(tables_file(file))
    except _model_file.READ_ERRORS as error:
        raise refused(
            f"cannot read the model in {path}: {error}",
            hint="pass a finished run, or a file from `windlass checkpoint export`",
        ) from error
    if not isinstance(model, nn.Module):
        model = model[0] if len(model) == 1 else nn.ModuleList(model)
    first_names: dict[nn.Module, str] = {}
    # The file's names lack what torch.compile adds.
    own_names: dict[str, str] = {}
    for own_name, module in model.named_modules(remove_duplicate=False):
        name = uncompiled(own_name)
        own_names[name] = own_name
        if isinstance(module, TableModule):
            # A shared table is saved only under its first name.
            keys = {tensor: tensor_name(first_names.setdefault(module, name), tensor) for tensor in TENSORS}
            stored |= {
                tensor_name(name, tensor): stored[key] for tensor, key in keys.items() if key in stored
            }
    state_dict = {}
    for key, array in stored.items():
        name, _, tensor = key.rpartition(".")
        state_dict[tensor_name(own_names.get(name, name), tensor)] = torch.from_numpy(array)
    model.load_state_dict(state_dict)
