"""Training loops that continue at the right iteration after a restart."""

import contextlib
from collections.abc import Generator, Iterable, Iterator
from typing import Any

from ._errors import note, refused
from ._runtime import _island
from ._session import session
from ._state import _objects, _tree
from ._state._progress import Loop


class _Range:
    """An iterable like `range(count)`. It has a length, which progress bars use."""

    def __init__(self, count: int, state: Iterable[Any], counts_steps: bool) -> None:
        self._count, self._counts_steps = len(range(count)), counts_steps
        self._state = list(state) if isinstance(state, (list, tuple)) else [state]
        for value in self._state:
            _check_state(value)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        if session.driver.is_rank:
            yield from session.driver.rank_iterations(Loop([], self._counts_steps, self._count))
            return
        session.driver.join_if_ready()
        if (island := _island.current) is None:
            yield from self._iterate(self._state)
            return
        with contextlib.closing(self._iterate(island.joint_state(self._state))) as numbers:
            yield from iter(
                lambda: island.run_on_leader("continuing its loop", lambda: next(numbers, None)), None
            )

    def _iterate(self, state: list[Any]) -> Generator[int, None, None]:
        strategy = session.current
        if strategy is None:
            yield from range(self._count)
            return
        strategy.prepare()
        loop = strategy.begin_loop(state, self._counts_steps, self._state)
        loop.count = self._count
        if strategy.progress.target is not None and loop.iteration < self._count:
            note("the loop resumes; the script's own variables start over, unless they are in state=")
        try:
            while loop.iteration < self._count and not loop.is_broken and not strategy.is_over:
                if not strategy.is_finished:
                    strategy.begin_iteration(loop)
                # This stays set if the script leaves the loop here.
                loop.is_broken = True
                try:
                    yield loop.iteration
                except GeneratorExit:
                    if _island.current is None and not strategy.is_finished:
                        strategy.break_loop()
                    raise
                strategy.replica.wait_for_steps()
                strategy.complete_step()
                loop.iteration, loop.is_broken = loop.iteration + 1, False
                if not strategy.is_finished:
                    strategy.end_iteration(loop)
        finally:
            strategy.end_loop(loop)


def _check_state(value: Any) -> None:
    if not _objects.is_restorable_in_place(value):
        raise refused(
            f"state= contains a {type(value).__name__}, which cannot be restored in place",
            hint='keep it in a dict, such as state=[{"best": best}], and update that dict in the loop',
        )
    try:
        captured = _objects.capture(value)
        _tree.dumps(captured if _island.current is None else _island.current.to_shards(captured))
    except TypeError as error:
        raise refused(
            f"a {type(value).__name__} in state= cannot be saved: {error}",
            hint="give it the methods state_dict() and load_state_dict()",
        ) from error


def epochs(count: int, state: Iterable[Any] = ()) -> Iterable[int]:
    """Returns the epoch numbers, like `range(count)`. After a restart, they begin at the checkpoint.

    Call this after joining. The model, its PyTorch optimizers and schedulers, the global random number
    generators and the position of the loader are restored automatically. In a script that has opened a
    process group, the loop restores nothing, and only tells Windlass where training ends.

    At a site, and in a script that passes `validate=`, a round ends with the body of this loop.

    Args:
        count: The number of epochs.
        state: Other objects that the loop changes, which are saved with each checkpoint and restored in
            place. These objects can be dicts, lists, arrays, random number generators, objects with
            `state_dict` and `load_state_dict`, or objects whose attributes are of these kinds.

    Returns:
        An iterable of integers, which ends early if the run reaches `--target`.

    Raises:
        Refused: If an object in `state` cannot be saved, or if the loop is nested in another `epochs` or
            `steps` loop.

    Example:
        best = {"loss": math.inf}
        for epoch in windlass.epochs(10, state=[best]):
            train_one_epoch()
            best["loss"] = min(best["loss"], validate())
    """
    return _Range(count, state, counts_steps=False)


def steps(count: int, state: Iterable[Any] = ()) -> Iterable[int]:
    """Returns the step numbers, like `range(count)`. After a restart, they begin at the checkpoint.

    Use this in place of `epochs` if each iteration of your loop takes one optimizer step.

    Args:
        count: The number of steps.
        state: Other objects that the loop changes, as for `epochs`.

    Returns:
        An iterable of integers, which ends early if the run reaches `--target`.

    Raises:
        Refused: If an object in `state` cannot be saved, or if the loop is nested in another `epochs` or
            `steps` loop.

    Example:
        for step in windlass.steps(10_000):
            train_step(sample_batch())
    """
    return _Range(count, state, counts_steps=True)
