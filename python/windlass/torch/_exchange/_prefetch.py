"""Follows an epoch whose batches the script loads before it trains on them, as prefetchers do.

Loading such a batch only queues it. It becomes the current one when the script is done with its predecessor,
and the epoch ends after the step on the last one.
"""

import inspect
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator
from types import FrameType

from ..._batches import Batch, Epoch
from ..._runtime._replace import replaced
from ..._strategies import Strategy

# The generators of these packages pass each batch on before they ask for the next.
_TRANSPARENT_PACKAGES = ("windlass", "tqdm", "rich")
# After this many batches that no worker has trained on, a prefetcher presumably loads several at a time.
_IDLE_MAX = 4


def may_read_ahead() -> bool:
    """Whether a batch is requested by a generator or by an iterator's method, rather than by a plain loop."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__", "").split(".")[0] in _TRANSPARENT_PACKAGES:
        frame = frame.f_back
    if frame is None or frame.f_code.co_flags & inspect.CO_GENERATOR:
        return frame is not None and frame.f_code.co_name != "<genexpr>"
    code = frame.f_code
    owner = type(frame.f_locals.get(code.co_varnames[0]) if code.co_argcount else None)
    is_in_class = any(code.co_qualname == f"{kind.__qualname__}.{code.co_name}" for kind in owner.__mro__)
    is_method = is_in_class or code.co_varnames[:1] == ("self",)
    return is_method and any(hasattr(owner, name) for name in ("__next__", "next", "__iter__"))


class QueuedEpoch(Epoch):
    """An epoch whose batches can be loaded before they are delivered."""

    def __init__(self, epoch: Epoch) -> None:
        self.source, self.completed = epoch, epoch.completed
        self.before_loading: Callable[[], object] = lambda: None
        self.queue = deque[Batch]()
        self._has_ended, self._loading = False, threading.RLock()

    def may_have_next(self) -> bool:
        if self.queue:
            return True
        with self._loading:
            return bool(self.queue) or not self._has_ended and self.source.may_have_next()

    def next(self) -> Batch | None:
        return self.queue.popleft() if self.queue else self._load()

    def _load(self) -> Batch | None:
        self.before_loading()
        return self.source.next()

    def load(self) -> Batch | None:
        """Loads a batch for the script, and queues it without its data."""
        with self._loading:
            batch = self._load() if not self._has_ended and self.source.may_have_next() else None
            if batch is None:
                self._has_ended = True
            else:
                self.queue.append(batch._replace(data=None))
            return batch


class Prefetch:
    """Moves through the `delivery` of a queued epoch, whose first batch is the current one."""

    def __init__(
        self,
        strategy: Strategy,
        epoch: QueuedEpoch,
        delivery: Generator[Batch, None, None],
        sit_out: Callable[[], bool],
    ) -> None:
        """`sit_out` is `Training.sit_out`."""
        self._strategy, self._epoch, self._delivery, self._sit_out = strategy, epoch, delivery, sit_out
        self._idle = 0
        self.has_loaded_all = self.is_done = False
        # The threads that load and that train. The latter is None until the script has trained.
        self._loading_thread = threading.current_thread()
        self._training_thread: threading.Thread | None = None
        # The backward passes on the current batch and on all, and the batches that the script is done with.
        self._passes = self._all_passes = self._finished = 0
        self._passes_per_batch = 1
        # The optimizer steps since the latest backward pass, and the most that have followed one.
        self._steps = self._steps_max = 0

    @property
    def has_trained(self) -> bool:
        """Whether the script has computed a gradient in this epoch."""
        return self._training_thread is not None

    @property
    def may_be_at_end(self) -> bool:
        """Whether `end_if_trained` may have anything to do before the next backward pass."""
        return self._is_unprompted and not self._epoch.queue

    @property
    def is_concurrent(self) -> bool:
        """Whether the caller is a thread that loads while the script trains on another."""
        return (
            threading.current_thread() is self._loading_thread
            and not self.is_done
            and self._loading_thread not in (self._training_thread, threading.main_thread())
        )

    @property
    def _is_unprompted(self) -> bool:
        """Whether requests do not show when the script is done with a batch."""
        return self.has_loaded_all or self._loading_thread is not self._training_thread

    def load(self) -> Batch | None:
        """Returns the next batch for the script."""
        if not (self._is_unprompted or self._passes or self.is_done) and self._idle < _IDLE_MAX:
            self._idle += not self._sit_out()
        batch = None if self.is_done else self._epoch.load()
        if not self._is_unprompted:
            self._advance()
            self._passes_per_batch = max(round(self._all_passes / self._finished), 1)
        self.has_loaded_all = batch is None
        return None if self.is_done else batch

    def before_backward(self) -> None:
        """Called before a backward pass."""
        self._training_thread = threading.current_thread()
        if self._is_unprompted and self._passes >= self._passes_per_batch and self._epoch.queue:
            # The forward pass has run, so this is no place for a checkpoint.
            with replaced(self._strategy, is_in_step=True):
                self._advance()
        self._passes, self._all_passes, self._steps = self._passes + 1, self._all_passes + 1, 0

    def after_step(self) -> None:
        """Called after an optimizer has stepped."""
        self._steps += 1
        self._steps_max = max(self._steps_max, self._steps)
        if self._steps == self._steps_max:
            self.end_if_trained()

    def end_if_trained(self) -> None:
        """Ends the epoch if the script has computed the gradients of its last batch."""
        if self._is_unprompted and self._passes >= self._passes_per_batch and not self._epoch.may_have_next():
            self._advance()

    def catch_up(self) -> None:
        """Ends a completely loaded epoch if the other workers have trained on its remaining batches.

        Without requests, a skipped batch shows only in that this worker has fewer steps than they have.
        """
        if self.has_loaded_all and self.has_trained and not (self.is_done or self.is_concurrent):
            if all(self._sit_out() for _ in range(len(self._epoch.queue) + (not self._passes))):
                self.pass_rest()

    def pass_rest(self) -> None:
        """Ends an epoch that has been loaded completely, whatever the script has done with its batches."""
        while self.has_loaded_all and not self.is_done:
            self._advance()

    def close(self) -> None:
        """Called when the script has left the epoch early."""
        self.is_done = True
        self._delivery.close()

    def _advance(self) -> None:
        self._passes, self._finished = 0, self._finished + 1
        self.is_done = next(self._delivery, None) is None
