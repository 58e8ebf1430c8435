"""Runs calls in the background, and presents their results as PyTorch expects."""

import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ..._errors import with_hint
from .._transfer import future_for
from .._uncompiled import uncompiled_methods

# How long the exit of a script waits for a call that has been cut off.
_STOP_SECONDS = 5


class Lane:
    """A thread that runs jobs in order. Unlike an executor's, it does not keep the interpreter alive."""

    def __init__(self) -> None:
        self._jobs: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="windlass-collectives", daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], Any]) -> Future[Any]:
        """Queues a job."""
        future: Future[Any] = Future()
        self._jobs.put((job, future))
        return future

    def is_current(self) -> bool:
        """Whether the caller is on this thread, as the callbacks of a job's future are."""
        return threading.get_ident() == self._thread.ident

    def stop(self) -> None:
        """Ends the thread, which would abort the process if it were inside PyTorch during shutdown."""
        self._jobs.put(None)
        self._thread.join(_STOP_SECONDS)

    def _run(self) -> None:
        while (item := self._jobs.get()) is not None:
            resolve(item[1], item[0])
            # An idle lane must not keep the tensors of its last job alive.
            del item


def resolve(future: Future[Any], job: Callable[[], Any]) -> None:
    """Gives a future the result or the error of a job."""
    try:
        # Only this mode may write to both ordinary and inference tensors.
        with torch.inference_mode():
            result = job()
    except Exception as error:
        future.set_exception(error)
    else:
        future.set_result(result)


class Waits:
    """The time that the script spends waiting for its calls."""

    def __init__(self, record: Callable[[float], None]) -> None:
        self._record = record
        # When DDP last asked for a future. It waits for those in C++, at the end of the backward pass.
        self.last_future: float | None = None

    def end(self, began: float | None) -> None:
        """Records a wait from this time until now."""
        if began is not None:
            self._record(time.monotonic() - began)


@uncompiled_methods
class Work(dist.Work):
    """A call in progress. `name` describes it, as in "all_reduce on 3 float32 elements"."""

    def __init__(self, task: Future[Any], outputs: list[torch.Tensor], name: str, waits: Waits) -> None:
        super().__init__()
        self._task, self._outputs, self._name, self._waits = task, outputs, name, waits

    def wait(self, timeout: timedelta | None = None) -> bool:
        began = None if self._task.done() else time.monotonic()
        try:
            # PyTorch passes a duration of zero for no timeout.
            self._task.result(timeout.total_seconds() if timeout else None)
        except TimeoutError:
            problem = f"{self._name} did not complete within the timeout of wait(), {timeout}"
            hint = "`windlass top` shows which rank it waits for"
            raise dist.DistBackendError(with_hint(problem, hint=hint)) from None
        finally:
            self._waits.end(began)
        return True

    def is_completed(self) -> bool:
        return self._task.done()

    def is_success(self) -> bool:
        return self.exception() is None

    def exception(self) -> BaseException | None:
        return self._task.exception() if self._task.done() else None

    def synchronize(self) -> None:
        """There is no stream to wait for, because results are copied before the call completes."""

    def result(self) -> list[torch.Tensor]:
        self._task.result()
        return self._outputs

    def get_future(self) -> torch.futures.Future[Any]:
        self._waits.last_future = time.monotonic()
        return torch_future(self._task, self._outputs)


def torch_future(task: Future[Any], value: torch.Tensor | list[torch.Tensor]) -> torch.futures.Future[Any]:
    """Returns a future that has this value once the task has succeeded."""

    def finish(_: Any) -> Any:
        # C++ would take the argument of `set_exception` for a result, but it does see an error in `then`.
        task.result()
        return value

    done, set_result = future_for(value if isinstance(value, list) else [value])
    future = done.then(finish)
    task.add_done_callback(lambda _: set_result(None))
    return future
