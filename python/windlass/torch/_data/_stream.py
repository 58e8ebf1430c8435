"""Divides an iterable of batches among the workers, when its batches have no indices.

Every worker reads all batches, and takes every n-th. That requires them to read the same stream, which their
first batches show. If they do not, each worker trains on the whole of its own. Streams can also begin alike
by chance, so ever fewer of the later batches are compared too, without waiting for the other workers. A
checksum of the first epoch covers the batches in between. Streams that differ must not overlap.
"""

import contextlib
import functools
import itertools
import json
import threading
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from ... import _errors
from ..._errors import diagnostic, if_script_joins, note, refused, warn
from ..._runtime import _agreement, _fingerprint, _sketch
from ..._runtime._fingerprint import Fingerprint
from ..._runtime._launcher import rank, report_changed_resume, world_size
from ..._state._files import write_atomically
from ..._strategies import Average, Strategy
from ..._strategies.store import CoordinatorStore
from ..._windlass import Refused, RunEnded
from .. import _compat
from ._stream_random import StreamRandom

_Test = Callable[[list[Fingerprint]], bool]

# How long a worker waits for the first batches of the others, in the modes where it otherwise would not.
_WAIT_SECONDS = 30
# The number of later batches whose fingerprints a worker keeps posted.
_SAMPLES_MAX = 32
# A stream may never end, so its checksum is also compared after this many steps.
_CHECKSUM_POSITIONS = (100, 1000, 10_000, 100_000)
# The number of examples at the start of different streams among which common ones are looked for.
_SKETCHED_EXAMPLES = 1 << 14
# The format of a saved comparison. The versions that wrote format 1 drew other numbers in a split stream.
_FORMAT = 2
_SPLIT_HINT = (
    "if the script splits the stream by windlass.rank(), pass partition=False, or else draws after the split "
    "can upset a shuffle before it; if it does not, sort its files, and give its shuffles the same seed on "
    "all workers"
)

_numbers = itertools.count()


class Stream:
    """An iterable that is read once per epoch."""

    def __init__(self, iterable: Any) -> None:
        self._iterable, self._number = iterable, next(_numbers)
        # Whether all workers read the same batches, once that is known.
        self._is_common: bool | None = None
        # The key and the fingerprint of the first batch that this worker has posted.
        self._posted: tuple[str, Fingerprint] | None = None
        # Whether the first batches were equal in every part, so that later ones can be expected to be too.
        self._is_identical = False
        # The fingerprints of later batches, by epoch and position.
        self._samples: dict[str, Fingerprint] = {}
        # A checksum of the first batch that this process has read.
        self._first_checksum: int | None = None
        # Whether this worker has resumed with other random numbers than it had.
        self._may_be_reordered = False
        # The numbers of an iterator, which continues where its previous epoch has ended.
        self._continued: StreamRandom | None = None
        # Whether the stream has ended with a batch for an earlier rank, but none for this one.
        self._lacks_last_batch = False

    def known_sizes(self, examples: int) -> list[int]:
        """Returns the size of this worker's batch, and a 1 if it has none but knows that another has one."""
        is_filler, self._lacks_last_batch = self._lacks_last_batch, False
        return [examples, 1] if is_filler else [examples]

    def own_batches(
        self, read: Callable[[], Iterator[Any]], strategy: Strategy | None, epoch: int
    ) -> Iterator[Any]:
        """Yields this worker's batches of an epoch."""
        return self._select(
            read, StreamRandom(self._iterable, self._number, strategy, epoch), strategy, epoch
        )

    def all_batches(self, read: Callable[[], Iterator[Any]], strategy: Strategy, epoch: int) -> Iterator[Any]:
        """Returns every batch of an epoch, for `partition=False`.

        A stream that is shuffled and then split needs the same random numbers on all workers, whereas one
        that samples needs different ones. It is of the second kind if the same numbers give the same batch.
        """
        if isinstance(strategy, Average):
            known = strategy.peers.gather(self._is_common, "comparing streams").values()
            self._is_common = next((is_common for is_common in known if is_common is not None), None)
        if self._is_common:
            return read()
        numbers = self._continued or StreamRandom(
            self._iterable, self._number, strategy, epoch, is_split=True
        )
        if isinstance(self._iterable, Iterator):
            self._continued = numbers
        with numbers.in_use():
            rest = read()
            first = list(itertools.islice(rest, 1))
        if self._is_common is None:
            self._is_common = self._compare(_fingerprint_of(first), strategy, epoch, _hold_the_same_draws)
        if self._is_common is False:
            self._check_order(numbers)
            return _whole_stream(first, rest, numbers)
        if not self._is_random(numbers):
            # A resumed run takes this path in a later epoch, so every epoch must, to draw the same numbers.
            self._is_common = None
            return itertools.chain(first, rest)
        self._is_common = True
        if isinstance(self._iterable, Iterator):
            return itertools.chain(first, rest)
        _compat.stop_persistent_workers(self._iterable)
        return read()

    def seeded_batches(self, read: Callable[[], Iterator[Any]], seed: int) -> Iterator[Any]:
        """Yields every batch, with the same random numbers in all processes that pass this seed."""
        numbers = StreamRandom(self._iterable, self._number, None, seed)
        with numbers.in_use():
            rest = read()
        yield from _whole_stream([], rest, numbers)

    def is_first_batch_common(self, batch: Any, strategy: Strategy, epoch: int) -> bool:
        """Whether the other workers are known to have drawn this first batch too."""
        return bool(self._compare(_fingerprint_of([batch]), strategy, epoch, _hold_the_same_draws))

    def _check_order(self, numbers: StreamRandom) -> None:
        if self._may_be_reordered and self._is_random(numbers):
            report_changed_resume(
                "resumed-order",
                "a split stream resumes with other random numbers, so if it shuffles, it repeats some "
                "examples and misses others",
                hint="this is expected for one epoch after an upgrade; otherwise turn off persistent_workers",
            )

    def _is_random(self, numbers: StreamRandom) -> bool:
        """The draws in a DataLoader's processes cannot be seen."""
        return getattr(self._iterable, "num_workers", 0) > 0 or numbers.has_drawn()

    def _select(
        self, read: Callable[[], Iterator[Any]], numbers: StreamRandom, strategy: Strategy | None, epoch: int
    ) -> Iterator[Any]:
        with numbers.in_use():
            rest = read()
            first = list(itertools.islice(rest, world_size()))
        if strategy is not None:
            self._compare_first(first[:1], strategy, epoch)
        if strategy is not None and self._is_common is False:
            self._check_order(numbers)
            batches = _whole_stream(first, rest, numbers)
            # A script that does not call `join` could not declare that its streams overlap on purpose.
            if epoch == 0 and _errors.calls_join and not self._may_be_reordered:
                batches = self._sketching(batches, strategy)
        else:
            batches = self._common_batches(first, rest, numbers, strategy, epoch)
        del first, rest
        yield from batches

    def _sketching(self, batches: Iterator[Any], strategy: Strategy) -> Iterator[Any]:
        """Yields the batches, and then has their examples compared. An endless stream may repeat them."""
        hashes, count = [np.empty(0, np.int64)], 0
        for batch in batches:
            if count < _SKETCHED_EXAMPLES:
                with diagnostic():
                    hashes.append(_sketch.hash_batch(batch))
                count += max(len(hashes[-1]), 1)
            yield batch
        sketch = _sketch.of_hashes(np.concatenate(hashes), is_complete=False)
        _agreement.record("stream examples", str(self._number), sketch)
        _agreement.compare(strategy.launcher)

    def _common_batches(
        self,
        first: list[Any],
        rest: Iterator[Any],
        numbers: StreamRandom,
        strategy: Strategy | None,
        epoch: int,
    ) -> Iterator[Any]:
        """Yields every n-th batch. Raises `Refused` if the workers' streams turn out to differ."""
        checksum = 0
        later = _read_groups(rest, numbers, world_size()) if len(first) == world_size() else []
        try:
            for position, group in enumerate(itertools.chain([first], later)):
                if strategy is not None:
                    if len(group) < world_size():
                        self._compare_later([position * world_size() + len(group)], strategy, f"{epoch}:end")
                    if group and (position.bit_count() == 1 or len(group) < world_size()):
                        self._compare_later(group[:1], strategy, f"{epoch}:{position}")
                    if epoch == 0 and self._is_common and self._is_identical:
                        with diagnostic():
                            checksum = functools.reduce(_fingerprint.checksum, group, checksum)
                        if len(group) < world_size() or position in _CHECKSUM_POSITIONS:
                            _agreement.record("streams", f"{self._number}:{position}", checksum)
                            _agreement.compare(strategy.launcher)
                self._lacks_last_batch = 0 < len(group) <= rank()
                yield from group[rank() : rank() + 1]
        finally:
            numbers.finish()

    def _compare_first(self, batches: list[Any], strategy: Strategy, epoch: int) -> None:
        own = _fingerprint_of(batches)
        if batches and not own:
            warn(
                "unchecked-stream",
                f"Windlass cannot look into a batch of type {type(batches[0]).__name__}, so it assumes that "
                "all workers read the same stream, and gives each every n-th batch",
                hint="make each batch a tensor, or a tuple or dict of tensors",
            )
        self._is_common = self._compare(own, strategy, epoch, self._begin_alike)
        if self._is_common is False and not _errors.calls_join:
            # Such a script has no way to declare that it splits the stream.
            note("the workers read different streams, so each trains on all of its own, as under torchrun")
        elif self._is_common is False:
            warn(
                "different-streams",
                "the workers read different streams of batches, so each trains on all of its own, and any "
                "examples that they have in common count once for each worker",
                hint=_SPLIT_HINT,
            )

    def _compare(self, own: Fingerprint, strategy: Strategy, epoch: int, test: _Test) -> bool | None:
        """Returns whether the workers' first batches pass the test, or None if that is not known yet."""
        if isinstance(strategy, Average):
            found = strategy.peers.gather((own, self._is_common), "comparing streams").values()
            firsts, earlier = zip(*found, strict=True)
            return False not in earlier and test(list(firsts))
        if self._is_common is None:
            return self._compare_without_collectives(own, strategy, epoch, test)
        return self._is_common

    def _begin_alike(self, batches: list[Fingerprint]) -> bool:
        self._is_identical = all(batch == batches[0] for batch in batches)
        return _are_alike(batches)

    def _compare_later(self, batches: list[Any], strategy: Strategy, place: str) -> None:
        """The worker that gets to a batch last notices a difference."""
        if not (self._is_common and self._is_identical):
            return
        self._samples = dict([*self._samples.items(), (place, _fingerprint_of(batches))][-_SAMPLES_MAX:])
        try:
            posted = _post(strategy, f"later batches of stream {self._number}", self._samples)
        except Refused:
            if threading.current_thread() is threading.main_thread():
                raise
            # The client is busy with the training's gradients. The next post includes this sample.
            return
        columns = ([samples[place] for samples in posted if place in samples] for place in self._samples)
        if not all(_may_be_augmented(found[0], other) for found in columns for other in found[1:]):
            raise refused(
                "the workers' streams begin alike but then differ, so taking every n-th batch skips examples",
                hint=if_script_joins(
                    _SPLIT_HINT, otherwise="give the workers the same stream, or no common batch"
                ),
            )

    def _save(self, strategy: Strategy, is_common: bool) -> bool:
        """A restarted worker may be in another epoch than the others, and could not compare again."""
        file = strategy.launcher.directory / f"worker-{rank()}.stream-{self._number}.json"
        if not isinstance(strategy, Average):
            result = {
                "is_common": is_common,
                "is_identical": self._is_identical,
                "first": self._first_checksum,
            }
            with contextlib.suppress(OSError):
                write_atomically(file, [json.dumps({"format": _FORMAT, **result}).encode()])
        return is_common

    def _compare_without_collectives(
        self, own: Fingerprint, strategy: Strategy, epoch: int, test: _Test
    ) -> bool | None:
        link, store = strategy.launcher, CoordinatorStore(strategy.connection)
        self._first_checksum = zlib.crc32(json.dumps(own).encode())
        if saved := list(link.directory.glob(f"worker-*.stream-{self._number}.json")):
            results = [json.loads(file.read_text()) for file in saved]
            self._is_identical = all(result.get("is_identical") for result in results)
            is_older = any(result.get("format", 1) < _FORMAT for result in results)
            is_persistent = link.restarts and epoch and getattr(self._iterable, "persistent_workers", False)
            is_repeated = any(result.get("first") == self._first_checksum for result in results)
            self._may_be_reordered = bool(is_older or is_persistent and not is_repeated)
            return self._save(strategy, all(result["is_common"] for result in results))
        # A worker that has not been selected for a round has not begun to read.
        waits = self._posted is None and (link.mode != "fedavg" or link.is_lockstep)
        key, own = self._posted = self._posted or (
            f"first batch of stream {self._number} in epoch {epoch}",
            own,
        )
        texts = store.exchange(key, json.dumps(own).encode(), _WAIT_SECONDS if waits else 0)
        posted = [json.loads(text) for text in texts]
        return None if len(posted) < 2 else self._save(strategy, test(posted))


def _fingerprint_of(batches: list[Any]) -> Fingerprint:
    """A batch that cannot be inspected has an empty fingerprint."""
    own: Fingerprint = []
    with diagnostic():
        own = _fingerprint.of_batch(batches)
    return own


def _are_alike(batches: list[Fingerprint]) -> bool:
    """Equal labels are not enough: the halves of a dataset that is sorted by class have them too."""
    return all(_fingerprint.are_equal(batches[0], other) for other in batches[1:])


def _may_be_augmented(first: Fingerprint, second: Fingerprint) -> bool:
    """Whether two batches share an example or a column, such as their labels, that is not constant."""
    if _fingerprint.are_equal(first, second):
        return True
    pairs = list(zip(first, second, strict=False))
    if any(ours == theirs and len(set(ours)) >= min(len(ours), 2) for ours, theirs in pairs):
        return True
    rows = [[a == b for a, b in zip(*pair, strict=False)] for pair in pairs]
    return any(map(all, zip(*rows, strict=False)))


def _hold_the_same_draws(batches: list[Fingerprint]) -> bool:
    """Whether the batches are equal, except for constant columns, which may depend on the rank."""
    columns = [column for column in zip(*batches, strict=False) if len(set(column[0])) > 1]
    return _are_alike(batches) or {column.count(column[0]) for column in columns} == {len(batches)}


def _post(strategy: Strategy, key: str, value: Any) -> list[Any]:
    """Returns what the workers have posted under this key so far, without waiting for them."""
    try:
        texts = CoordinatorStore(strategy.connection).exchange(key, json.dumps(value).encode(), 0)
    except RunEnded:
        return []  # The next call rejoins, or reports the end.
    return [json.loads(text) for text in texts]


def _whole_stream(first: list[Any], rest: Iterator[Any], numbers: StreamRandom) -> Iterator[Any]:
    try:
        yield from first
        yield from itertools.chain.from_iterable(_read_groups(rest, numbers, 1))
    finally:
        numbers.finish()


def _read_groups(batches: Iterator[Any], numbers: StreamRandom, size: int) -> Iterator[list[Any]]:
    """Yields `size` batches at a time. The last group is shorter, and may be empty."""
    while True:
        with numbers.in_use():
            group = list(itertools.islice(batches, size))
        yield group
        if len(group) < size:
            return
