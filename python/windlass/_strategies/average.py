"""The strategy "average": workers average their gradients, and each runs the script's own optimizers."""

import math
import struct
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .._errors import refused, warn
from .._runtime import _agreement, _exit
from .._runtime._connection import Connection
from .._state import _random, _tree
from .._state._layout import Arrays, Flat, FlatLayout, flatten
from .._state._measures import is_finite
from .._state._progress import Loop, Place
from .._state._replica import Replica
from .._state._table import Step
from . import checkpoint, drift
from .base import Strategy
from .peers import CHECKPOINT, EVALUATE, STOP, Peers
from .statistics import Statistics
from .table_sharing import TableSharing

# What each worker sends with its gradients: whether it had a real batch, whether it has loaded weights, a
# hash of its optimizer settings, a hash of its first gradient, a hash of its fingerprint if it has one, and
# its `Pace`.
_HEADER = struct.Struct("<??IIIQ?Q?")
_ACTIVITY = "averaging gradients"

# The name of a codec, and tensors that a device has encoded with it.
Encoded = tuple[str, NDArray[np.uint8]]
# Gradients in one array, their lengths, and for encoded ones any other array that receives their mean.
Bucket = tuple[Flat, list[int]] | tuple[Encoded, list[int], Encoded | None]


class Pace(NamedTuple):
    """Where a worker is among its batches. Workers differ in that once a script has skipped a batch."""

    # The batches that follow the current one in the epoch, if that is known.
    remaining: int = 0
    # Whether the script has skipped the batch that the others compute this gradient on.
    has_skipped: bool = False
    # If it has skipped the epoch's first batches, how many of those it has yet to sit out.
    skipped_first: int = 0
    # Whether it might skip a batch unnoticed, in a way that shifts its steps.
    needs_lockstep: bool = False


class Average(Strategy):
    """A strategy whose replicas take the same steps. The leader publishes its own for the servers."""

    averages = True
    load_restart_point = staticmethod(checkpoint.load)

    def __init__(self, connection: Connection, replica: Replica, training: int) -> None:
        super().__init__(connection, replica, training)
        self.peers = Peers(connection)
        self.tables = TableSharing(self, self.peers)
        self._checkpoints = checkpoint.Checkpoints(self, self.peers)
        self._mean = np.empty(0, np.float32)
        # The weight of an exchange in place.
        self._weight = 0.0
        self.exchanges = 0
        self._begins_step = True
        # Whether this worker has taken another's batch in place of one that its script has skipped.
        self.may_repeat_batch = False
        # Joins the exchanges that this worker lacks because its script has skipped prefetched batches.
        self.catch_up: Callable[[], None] = lambda: None
        self._has_seen_nan = False
        # This worker's pace for the next exchange, and that of all workers in the latest one.
        self.pace, self.paces = Pace(), [Pace()]
        # The parameters after the last step, if the next exchange is to compare them.
        self._fingerprint: drift.Fingerprint | None = None

    def start(self) -> None:
        if self.progress.training > self.connection.resumed_training:
            self.client.begin_training(self.progress.training)
        if self.progress.training == 0:
            self._checkpoints.load_initial_model()
        self.peers.copy_model(self.replica)
        if not self.connection.is_skipping:
            self.tables.restart()
        self._checkpoints.after_join()
        _random.diverge(self.launcher.rank)

    def _prepare(self) -> None:
        self.peers.copy_model(self.replica)
        self.has_loaded_weights = False
        self._statistics = Statistics(self.client, self.peers, self.replica)
        if self._checkpoints.before_training():
            self.tables.adopt_loaded()
        else:
            self.tables.restart()
        self.replica.tables.forget_initial()

    def average_gradients(
        self,
        gradients: Sequence[NDArray[Any]],
        weight: float,
        examples: int,
        loss: float | None = None,
        settings: bytes = b"",
        note: bytes = b"",
        dtypes: Sequence[str] | None = None,
    ) -> tuple[Arrays, list[bytes]]:
        """Returns the weighted mean of each gradient, and the notes of the workers with weight.

        The next call may overwrite the means.

        Args:
            gradients: Arrays, whose shapes and dtypes the means get.
            weight: The size of the batch, or 0 for a filler.
            examples: The examples that no earlier call has counted.
            loss: The training loss, for progress reports.
            settings: What must be equal on all workers, such as the learning rates.
            note: Anything small that the adapter wants to tell the other workers.
            dtypes: The type of each gradient in the framework, if the arrays have other types.
        """
        self.before_step()
        layout, pieces = FlatLayout(gradients), [flatten(gradient) for gradient in gradients]
        if len(self._mean) != layout.size:
            self._mean = np.empty(layout.size, np.float32)
        header, work = self._header(pieces, weight, settings), self._work(examples, loss)
        result = self.client.reduce(
            pieces, self._mean, weight, _ACTIVITY, header + note, True, work, dtypes or layout.dtypes
        )
        notes = self._receive(result, is_finite(self._mean))
        return layout.unpack(self._mean, copy=None), notes

    def begin_in_place(
        self,
        lengths: list[int],
        dtypes: list[str],
        weight: float,
        examples: int,
        loss: float | None,
        residual: Any,
    ) -> None:
        """Begins an `average_gradients` that overwrites gradients of these lengths with their mean.

        `residual` is their new one, if a device encodes them.
        """
        self.before_step()
        self.client.begin_reduce(lengths, dtypes, weight, _ACTIVITY, self._work(examples, loss), residual)
        self._weight, self._deferred_metrics = weight, {}

    def send_in_place(self, buckets: Sequence[Bucket]) -> None:
        """Exchanges the next gradients in the background. The first exchange of a training must not."""
        self.client.send_gradients(buckets)

    def finish_in_place(self, buckets: Sequence[Bucket], settings: bytes, note: bytes) -> list[bytes]:
        """Exchanges the remaining gradients, and returns the notes of the workers with weight."""
        arrays = [first[1] if isinstance(first, tuple) else first for first, *_ in buckets]
        header = self._header(arrays, self._weight, settings)
        result = self.client.finish_reduce(buckets, header + note)
        deferred, self._deferred_metrics = self._deferred_metrics, None
        self._log_deferred(deferred)
        return self._receive(*result)

    def _header(self, gradients: Sequence[NDArray[Any]], weight: float, settings: bytes) -> bytes:
        first = _hash_unless_zero(gradients) if self.exchanges == 0 and not self.may_repeat_batch else 0
        parameters = 0 if self._fingerprint is None else zlib.crc32(_tree.dumps(self._fingerprint))
        hashes = zlib.crc32(settings), first, parameters
        return _HEADER.pack(weight > 0, self.has_loaded_weights, *hashes, *self.pace)

    def _work(self, examples: int, loss: float | None) -> tuple[int, float, bool] | None:
        is_counted = not (self.is_over or self._checkpoints.is_repeating)
        return (examples, math.nan if loss is None else loss, self._begins_step) if is_counted else None

    def _receive(self, result: tuple[list[bytes | None], int], is_mean_finite: bool) -> list[bytes]:
        messages = self.peers.receive(result)
        self._check_headers({rank: _HEADER.unpack_from(message) for rank, message in messages.items()})
        self.exchanges, self._begins_step, _exit.failure = self.exchanges + 1, False, None
        self._has_seen_nan |= not is_mean_finite
        return [message[_HEADER.size :] for message in messages.values() if message[0]]

    def _check_headers(self, headers: dict[int, tuple[Any, ...]]) -> None:
        _, has_loaded, settings, first_gradients, parameters, *paces = zip(*headers.values(), strict=True)
        self.paces = list(map(Pace, *paces))
        # A worker that sits out may already have run the script's code for the end of the epoch.
        if len(set(settings)) > 1 and not any(pace.has_skipped for pace in self.paces):
            ranks = list(headers)
            other = next(rank for rank, own in zip(ranks, settings, strict=True) if own != settings[0])
            raise refused(f"workers {ranks[0]} and {other} have different learning rates", hint=drift.HINT)
        if all(parameters) and len(set(parameters)) > 1:
            drift.check(self.peers.gather(self._fingerprint, "comparing models"))
        self._fingerprint = None
        if len(headers) > 1 and first_gradients[0] and len(set(first_gradients)) == 1:
            _agreement.show(self.launcher, _agreement.identical_batches())
        if any(has_loaded) and self._adopt_loaded_weights():
            warn(
                "different-weights",
                "the workers loaded different weights; rank 0's are used, but one gradient came from the "
                "others",
                hint="load the same weights on every worker, or load them between two epochs",
            )

    def _adopt_loaded_weights(self) -> bool:
        self.has_loaded_weights = False
        self.tables.adopt_loaded()
        return self.peers.copy_model(self.replica)

    def _step_tables(self, steps: Sequence[Step]) -> None:
        tables = self.replica.tables
        self.peers.receive(tables.servers.update(tables.encode(steps), "updating embedding tables"))

    def average_statistics(self, weight: float) -> None:
        """Averages the buffers that the latest batch has changed. `weight` is 0 for a filler."""
        self.prepare()
        self._statistics.average(weight)

    def _after_step(self, examples: int, loss: float | None) -> None:
        self._begins_step, self.has_loaded_weights = True, False
        if self._has_seen_nan:
            # A gradient scaler skips such a step.
            self._has_seen_nan = False
            self.check_finite()
        if len(self.peers.ranks) > 1 and drift.is_due(self.progress.steps):
            self._fingerprint = drift.fingerprint(self.replica)
        if self._checkpoints.is_repeating:
            return
        signals = self.peers.signals
        if signals & CHECKPOINT and not self.progress.is_tracked:
            self._save_checkpoint(None)
        elif signals & EVALUATE and self.peers.is_leader and self.fits_servers():
            self.client.publish(self.values_to_publish())
        self.peers.signals &= ~EVALUATE
        if signals & STOP:
            self._stop()

    def safe_point(self, place: Place) -> None:
        is_possible = self.progress.target is None and not self._checkpoints.is_repeating and not self.is_over
        if self.peers.signals & CHECKPOINT and is_possible and self.exchanges and not self.is_in_step:
            self._save_checkpoint(place)

    def _save_checkpoint(self, place: Place | None) -> None:
        if len(self.peers.ranks) == self.launcher.size:
            self._checkpoints.save(place)
        self.peers.signals &= ~CHECKPOINT

    def end_iteration(self, loop: Loop) -> None:
        if not loop.counts_steps:
            self.catch_up()
            # A worker with fewer batches fails here, rather than running ahead into the next epoch.
            activity = "at the end of an epoch (all workers must take the same number of steps)"
            self.peers.receive(self.client.gather(b"", activity))

    def gather_numbers(self, number: int, activity: str) -> list[int]:
        message = struct.pack("<q?", number, self.has_loaded_weights)
        messages = self.peers.receive(self.client.gather(message, activity))
        numbers, has_loaded = zip(
            *(struct.unpack("<q?", message) for message in messages.values()), strict=True
        )
        if any(has_loaded):
            self._adopt_loaded_weights()
        return list(numbers)

    def broadcast(self, make: Callable[[], Any], activity: str) -> Any:
        """Returns what `make` returns on the leader."""
        self.gather_numbers(0, activity)
        return self.peers.broadcast(make, activity)

    def mean(self, value: NDArray[np.float64], weight: float, key: str) -> NDArray[np.float64]:
        return self.peers.mean(value, weight)

    def finish(self) -> None:
        if not self.is_finished:
            self.catch_up()
        super().finish()

    def _finish(self) -> None:
        self.client.finish_training(self.progress.training)
        # A worker with more steps may have published since this one.
        self._published = {}
        own = (self.exchanges, self.has_loaded_weights, drift.fingerprint(self.replica))
        self.check_finite()
        found = self.peers.gather(own, "finishing its training")
        # Workers that had fewer steps lack the last ones.
        most = max(exchanges for exchanges, _, _ in found.values())
        complete = {rank: rest for rank, (exchanges, *rest) in found.items() if exchanges == most}
        if not any(has_loaded for has_loaded, _ in complete.values()):
            drift.check({rank: fingerprint for rank, (_, fingerprint) in complete.items()})
        self.peers.copy_model(self.replica, 0 if found[0][1] else min(complete))
        self.tables.adopt_loaded()
        _random.restore(self.peers.broadcast(_random.capture, "finishing its training"))
        self._checkpoints.save(Place.FINISH)
        # Only rank 0 saves checkpoints.
        self._record_result(with_tensors=self.launcher.rank == 0)


def _hash_unless_zero(gradients: Sequence[NDArray[Any]]) -> int:
    if not any(gradient.any() for gradient in gradients):
        return 0
    return zlib.crc32(_tree.digest(gradients).encode())
