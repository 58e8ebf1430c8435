"""Makes the edits of the Keras guide for a script under `python -m windlass`: `shard`, and `Share`."""

import inspect
import itertools
import math
import sys
from collections.abc import Callable, Iterator
from typing import Any

import keras
from keras.src.trainers.data_adapters import array_data_adapter, array_slicing

from .._errors import refused
from .._runtime import _files, _partition
from .._runtime._launcher import rank, seed, worker_info, worker_settings, world_size
from .._session import Driver, session
from .._shard import shard
from .._state import _random
from .._state._objects import is_instance
from . import Share

Arguments = dict[str, Any]

# The number of fits whose data has been partitioned here, rather than by the script.
_fits = 0


def fit(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Stands in for `Model.fit`."""
    global _fits
    bound = inspect.signature(original).bind(*args, **kwargs)
    bound.apply_defaults()
    arguments, given = bound.arguments, bound.arguments["callbacks"] or []
    callbacks = keras.tree.flatten(getattr(given, "callbacks", given))
    # With a process group, Keras wraps its model in DDP itself.
    if session.driver.is_rank or any(isinstance(callback, Share) for callback in callbacks):
        return original(*args, **kwargs)
    if is_instance(arguments["x"], "torch.utils.data", "DataLoader"):
        # The driver for PyTorch would partition the loader's length again.
        session.activate(Driver)
    share = Share(arguments["batch_size"] or 32)
    if _fits or not _partition.is_applied:
        _fits += 1
        share._options = share._options._replace(pace=_partition_data(arguments))
    arguments["callbacks"] = [share, *callbacks]
    _files.end_setup()
    history = original(*bound.args, **bound.kwargs)
    if world_size() > 1 and (tf := sys.modules.get("tensorflow")) is not None:
        # The workers have drawn different numbers, and must shuffle the data of their next fit alike.
        tf.random.set_seed(_random.derive(seed(), _fits) % (1 << 30))
    return history


def _partition_data(arguments: Arguments) -> float:
    """Leaves this worker's examples in the arguments. Returns the factor by which that shortens an epoch."""
    if worker_info().clients == 1 or worker_info().partition == "own":
        _partition.is_applied = True
        return 1
    steps, columns = arguments["steps_per_epoch"], [arguments[n] for n in ("x", "y", "sample_weight")]
    whole: int | None
    if array_data_adapter.can_convert_arrays(columns):
        rows, own_rows = _partition_arrays(arguments)
        size = arguments["batch_size"] or (math.ceil(rows / steps) if steps else 32)
        arguments["batch_size"] = size
        whole, own, full = math.ceil(rows / size), math.ceil(own_rows / size), rows // size
    else:
        whole, arguments["x"] = _batches(arguments["x"]), _partition_batches(arguments["x"])
        own, full = _batches(arguments["x"]) or 0, (whole or 0) - 1
    if whole and own and (steps is None or steps >= full):
        arguments["steps_per_epoch"] = None
        # In sync, a worker with fewer batches takes as many steps as the others.
        steps, own = steps or whole, math.ceil(whole / world_size()) if _is_even() else own
        return float(steps / own)
    if steps is None:
        return world_size()
    arguments["steps_per_epoch"] = math.ceil(steps / world_size())
    return float(steps / arguments["steps_per_epoch"])


def _is_even() -> bool:
    return worker_info().partition == "iid" or worker_settings()["mode"] == "sync"


def _partition_arrays(arguments: Arguments) -> tuple[int, int]:
    """Returns the number of training examples, and that of this worker's."""
    data = arguments["x"], arguments["y"], arguments["sample_weight"]
    if arguments["validation_split"] and arguments["validation_data"] is None:
        data, arguments["validation_data"] = array_slicing.train_validation_split(
            data, arguments["validation_split"]
        )
    arguments["validation_split"] = 0.0
    arrays = keras.tree.flatten(data)
    own = shard(*arrays, labels=keras.tree.flatten(data[1])[0])
    arguments["x"], arguments["y"], arguments["sample_weight"] = keras.tree.pack_sequence_as(data, own)
    return _partition.shards[-1]


def _partition_batches(data: Any) -> Any:
    if is_instance(data, "torch.utils.data", "DataLoader"):
        return _partition_loader(data)
    if isinstance(data, keras.utils.PyDataset) and data.num_batches is None:
        data = _endless(data)
    return _own_batches(data, _random.capture()) if inspect.isgenerator(data) else shard(data)


def _endless(dataset: Any) -> Iterator[Any]:
    yield from map(dataset.__getitem__, itertools.count())


def _own_batches(batches: Iterator[Any], generators: Any) -> Iterator[Any]:
    """Takes turns with the other workers. A generator must shuffle alike on all of them."""
    for skipped in itertools.chain([rank() % world_size()], itertools.repeat(world_size() - 1)):
        with _random.preserved():
            _random.restore(generators)
            taken = list(itertools.islice(batches, skipped, skipped + 1))
            generators = _random.capture()
        if not taken:
            return
        yield taken[0]


def _partition_loader(loader: Any) -> Any:
    data = sys.modules["torch.utils.data"]
    if type(loader.sampler) not in (data.RandomSampler, data.SequentialSampler) or loader.batch_size is None:
        raise refused(
            "Windlass cannot partition a DataLoader with a custom sampler for fit()",
            hint="build the loader from the result of windlass.shard()",
        )
    names = "batch_size", "num_workers", "collate_fn", "pin_memory", "drop_last", "worker_init_fn"
    options = {name: getattr(loader, name) for name in names}
    return data.DataLoader(
        shard(loader.dataset), shuffle=type(loader.sampler) is data.RandomSampler, **options
    )


def _batches(data: Any) -> int | None:
    """Returns the number of batches, unless it is unknown or infinite."""
    if isinstance(data, keras.utils.PyDataset):
        count: int | None = data.num_batches
        return count
    try:
        return len(data)
    except TypeError:
        return None
