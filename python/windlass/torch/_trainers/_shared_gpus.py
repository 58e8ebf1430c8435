"""Adapts Lightning and Accelerate to a node on which a worker sees fewer GPUs than there are workers."""

import functools
from types import ModuleType
from typing import Any

from ..._runtime import _torchrun
from ..._runtime._imports import after_import
from ..._runtime._replace import replaced
from .._patches import Function, Patch


def install() -> None:
    """Lets these libraries start, and do their work for a node in only one of its workers."""
    if (local_rank := _torchrun.hidden_local_rank) is None:
        return
    for package in "lightning.fabric", "lightning_fabric":
        after_import(f"{package}.utilities.device_parser", _allow_more_devices)
    for package in "lightning.pytorch", "pytorch_lightning":
        after_import(
            f"{package}.trainer.connectors.data_connector", functools.partial(_prepare_data_once, local_rank)
        )
    after_import("accelerate.state", functools.partial(_name_local_main_process, local_rank))


def _allow_more_devices(module: ModuleType) -> None:
    """Lightning wants a device for each worker of the node, but opens only the one at LOCAL_RANK."""
    if hasattr(module, "_sanitize_gpu_ids"):
        Patch(module, "_sanitize_gpu_ids").install(lambda _, gpus, *args, **kwargs: gpus)


def _prepare_data_once(local_rank: int, module: ModuleType) -> None:
    def prepare_data(prepare: Function, connector: Any) -> None:
        trainer = connector.trainer
        if getattr(trainer.strategy, "cluster_environment", None) is None:
            prepare(connector)
            return
        # The hook itself may ask for the device, which Lightning looks up by the local rank.
        devices = [trainer.strategy.root_device] * (local_rank + 1)
        with (
            replaced(trainer.strategy.cluster_environment, local_rank=lambda: local_rank),
            replaced(trainer.strategy, _parallel_devices=devices),
        ):
            prepare(connector)

    if hasattr(connector := getattr(module, "_DataConnector", None), "prepare_data"):
        Patch(connector, "prepare_data").install(prepare_data)


def _name_local_main_process(local_rank: int, module: ModuleType) -> None:
    """`local_main_process_first` and its counterpart in Transformers ask this property."""
    original = module.PartialState.is_local_main_process
    module.PartialState.is_local_main_process = property(
        lambda state: original.fget(state) and (local_rank == 0 or not state.use_distributed)
    )
