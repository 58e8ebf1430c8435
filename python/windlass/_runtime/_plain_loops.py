"""Reads from the stack which loops a script is in, and how many iterations of them remain."""

import ast
import contextlib
import functools
import inspect
import linecache
import sys
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any

from ._sources import is_user_file

Loop = ast.For | ast.While
_Repetition = Loop | ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
# The loops of these packages never repeat a script's steps.
_TRANSPARENT_PACKAGES = ("windlass", "torch", "runpy", "importlib")
# The functions whose arguments are those of `range`, and the progress bars that wrap an iterable.
_RANGES = ("range", "trange", "windlass.epochs", "windlass.steps")
_WRAPPERS = ("tqdm", "track")


class LastStep:
    """Recognizes the last step of a training whose loops are all written as `for name in range(...)`.

    Only a loop's source counts, and never the type of its iterable, so all workers get the same answer.
    """

    def __init__(self) -> None:
        # The iterations left at the latest step, and the steps in that iteration and the one before.
        self._left: int | None = None
        self._steps = self._earlier_steps = 0
        # The answer is true only once, because a script that trains on has loops that cannot be seen.
        self._was_found = False

    def is_now(self) -> bool:
        """Call this after every step."""
        loops = _running_loops()
        left = _iterations_left(*next(loops, (None, None)))
        if left != self._left:
            self._left, self._steps, self._earlier_steps = left, 0, self._steps
        self._steps += 1
        return left == 0 and self._steps == self._earlier_steps and self._are_ending(loops)

    def ends_batches(self) -> bool:
        """Call this after an epoch's last step, while the script is still in its loop over the batches."""
        loops = _running_loops()
        loop, _ = next(loops, (None, None))
        return isinstance(loop, ast.For) and _bounds_of(loop) is None and self._are_ending(loops)

    def _are_ending(self, loops: Iterator[tuple[ast.AST | None, FrameType]]) -> bool:
        if self._was_found:
            return False
        self._was_found = all(_iterations_left(*loop) == 0 for loop in loops)
        return self._was_found


def counts_batches() -> bool:
    """Whether the script asks for a batch in a loop over a range, rather than over its loader."""
    loops = (loop for loop, frame in _running_loops() if not frame.f_code.co_flags & inspect.CO_GENERATOR)
    return _bounds_of(next(loops, None)) is not None


def epochs_left() -> int | None:
    """Returns how often the loop around the script's loop over its batches will still run, if that shows."""
    loops = (found for found in _running_loops() if not found[1].f_code.co_flags & inspect.CO_GENERATOR)
    batches, _ = next(loops, (None, None))
    is_over_loader = isinstance(batches, ast.For) and _bounds_of(batches) is None
    return _iterations_left(*next(loops, (None, None))) if is_over_loader else None


def loops_around(frame: FrameType) -> list[Loop]:
    """Returns the function's loops whose body it is running, from the innermost."""
    found = _repetitions_at(frame.f_code, frame.f_lineno)
    return [loop for loop in found if isinstance(loop, Loop) and loop.body[0].lineno <= frame.f_lineno]


def _running_loops() -> Iterator[tuple[ast.AST | None, FrameType]]:
    """Yields this thread's loops from the innermost, and None for a function whose source is missing."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        code, package = (
            frame.f_code,
            str(frame.f_globals.get("__package__") or frame.f_globals.get("__name__")),
        )
        # A library's generator, such as a progress bar, only passes batches on.
        is_transparent = (
            package.partition(".")[0] in _TRANSPARENT_PACKAGES or code.co_flags & inspect.CO_GENERATOR
        )
        if is_user_file(code.co_filename) or not is_transparent:
            has_source = _repetitions_in(code.co_filename) is not None
            for loop in _repetitions_at(code, frame.f_lineno) if has_source else [None]:
                yield loop, frame
        frame = frame.f_back


@functools.lru_cache(1024)
def _repetitions_at(code: CodeType, line: int) -> list[_Repetition]:
    found = reversed(_repetitions_in(code.co_filename) or [])
    return [loop for loop in found if code.co_firstlineno <= loop.lineno <= line <= (loop.end_lineno or 0)]


@functools.cache
def _repetitions_in(path: str) -> list[_Repetition] | None:
    """Returns a file's loops and comprehensions, each before those that it contains."""
    # The file may have been edited since it was imported.
    with contextlib.suppress(SyntaxError):
        if source := "".join(linecache.getlines(path)):
            return [node for node in ast.walk(ast.parse(source)) if isinstance(node, _Repetition)]
    return None


@functools.cache
def _bounds_of(loop: ast.AST | None) -> CodeType | None:
    """Returns an expression for a loop's variable and the arguments of its range, if that calls nothing."""
    if not (isinstance(loop, ast.For) and isinstance(loop.target, ast.Name)):
        return None
    call = loop.iter
    while isinstance(call, ast.Call) and call.args and ast.unparse(call.func).split(".")[-1] in _WRAPPERS:
        call = call.args[0]
    if not (isinstance(call, ast.Call) and ast.unparse(call.func).removeprefix("tqdm.") in _RANGES):
        return None
    calls = (node for argument in call.args for node in ast.walk(argument) if isinstance(node, ast.Call))
    if any(ast.unparse(inner.func) not in ("int", "len") for inner in calls):
        return None
    return compile(f"({loop.target.id}, {', '.join(map(ast.unparse, call.args))})", "<loop>", "eval")


def _iterations_left(loop: ast.AST | None, frame: FrameType | None) -> int | None:
    if frame is None or (bounds := _bounds_of(loop)) is None:
        return None
    variables: Any = frame.f_locals
    try:
        current, *arguments = eval(bounds, frame.f_globals, variables)
        numbers = range(*arguments)
        return len(numbers) - 1 - numbers.index(current) if isinstance(current, int) else None
    except Exception:
        # The script has reused the names.
        return None
    finally:
        # Before Python 3.13, this is a copy, which would keep the function's tensors alive.
        if type(variables) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED and frame.f_trace is None:
            variables.clear()
