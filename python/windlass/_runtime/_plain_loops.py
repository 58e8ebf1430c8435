"""Reads from the stack and the source which loops a script is in. No round depends on that."""

import ast
import contextlib
import enum
import functools
import inspect
import itertools
import linecache
import sys
import traceback
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType

from ._sources import user_frames

Loop = ast.For | ast.While
# The functions whose arguments are those of `range`, and the progress bars that wrap an iterable.
_RANGES = ("range", "trange", "windlass.epochs", "windlass.steps")
_WRAPPERS = ("tqdm", "track")
# The functions with which a loop takes a number of batches, repeats without end, or ends the script.
_LIMITS = ("range", "trange", "steps", "islice")
_ENDLESS = ("count", "cycle", "repeat")
_EXITS = ("exit", "quit")
_NAN_TESTS = ("isnan", "isinf", "isfinite")
_TRAINERS = ("keras", "lightning", "pytorch_lightning", "transformers")


def counts_batches() -> bool:
    """Whether the script asks for a batch in a loop over a range, rather than over its loader."""
    loops = (loop for loop, frame in _running_loops() if not frame.f_code.co_flags & inspect.CO_GENERATOR)
    loop = next(loops, None)
    call = loop.iter if isinstance(loop, ast.For) else None
    while isinstance(call, ast.Call) and call.args and ast.unparse(call.func).split(".")[-1] in _WRAPPERS:
        call = call.args[0]
    return isinstance(call, ast.Call) and ast.unparse(call.func).removeprefix("tqdm.") in _RANGES


class Length(enum.Enum):
    """What ends the training of a script, as far as its loops show."""

    EPOCHS = enum.auto()
    # It loops over whole epochs, but may leave one after a number of steps.
    EPOCHS_OR_STEPS = enum.auto()
    UNKNOWN = enum.auto()


def length_of_training() -> Length:
    """Call this while the script asks for a batch."""
    loops = [loop for loop, _ in _running_loops()]
    if not loops or any(frame.f_code.co_flags & inspect.CO_GENERATOR for frame in user_frames()):
        return Length.UNKNOWN
    if any(isinstance(loop, ast.While) or _calls(loop.iter, _ENDLESS) for loop in loops):
        return Length.UNKNOWN
    batches = loops[0]
    assert isinstance(batches, ast.For)
    if _calls(batches.iter, _LIMITS):
        return Length.UNKNOWN
    assigned = {ast.unparse(n) for n in ast.walk(batches) if isinstance(getattr(n, "ctx", None), ast.Store)}
    return Length.EPOCHS_OR_STEPS if _may_leave(batches, assigned) else Length.EPOCHS


def _may_leave(node: ast.AST, assigned: set[str]) -> bool:
    """Whether a statement may leave its loop, other than for an option such as a dry run, or for a NaN."""
    if isinstance(node, ast.Break | ast.Return) or isinstance(node, ast.Expr) and _calls(node, _EXITS):
        return True
    children: Iterable[ast.AST] = ast.iter_child_nodes(node)
    if isinstance(node, ast.If):
        is_option = isinstance(node.test, ast.Name | ast.Attribute) and ast.unparse(node.test) not in assigned
        has_comparison = any(isinstance(part, ast.Compare) for part in ast.walk(node.test))
        if is_option or _calls(node.test, _NAN_TESTS) and not has_comparison:
            children = node.orelse
    return any(_may_leave(child, assigned) for child in children)


def _calls(tree: ast.AST, names: tuple[str, ...]) -> bool:
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    return any(ast.unparse(call.func).rpartition(".")[2] in names for call in calls)


def outermost_loop() -> tuple[str, str] | None:
    """Returns the place and the first line of the script's outermost loop, if its source shows one."""
    for loop, frame in reversed(list(_running_loops())):
        path = frame.f_code.co_filename
        return f"line {loop.lineno} of {path}", linecache.getline(path, loop.lineno).strip()
    return None


def loop_around_rounds(is_in_own_loop: bool) -> tuple[str, str] | None:
    """Like `outermost_loop`, for a loop around a trainer, or around the loop that the script is entering."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())][::-1]
    callers = itertools.takewhile(
        lambda frame: frame.f_globals.get("__name__", "").partition(".")[0] not in _TRAINERS, frames
    )
    outside = {frame for frame in callers if not frame.f_code.co_flags & inspect.CO_GENERATOR}
    count = sum(frame in outside for _, frame in _running_loops())
    return outermost_loop() if count > is_in_own_loop else None


def _running_loops() -> Iterator[tuple[Loop, FrameType]]:
    """Yields the loops of the user's own code on this thread's stack, from the innermost."""
    for frame in user_frames():
        for loop in _loops_at(frame.f_code, frame.f_lineno):
            yield loop, frame


@functools.lru_cache(1024)
def _loops_at(code: CodeType, line: int) -> list[Loop]:
    found = reversed(_loops_in(code.co_filename))
    return [loop for loop in found if code.co_firstlineno <= loop.lineno <= line <= (loop.end_lineno or 0)]


@functools.cache
def _loops_in(path: str) -> list[Loop]:
    """Returns a file's loops, each before those that it contains."""
    # The file may have been edited since it was imported.
    with contextlib.suppress(SyntaxError):
        tree = ast.parse("".join(linecache.getlines(path)))
        return [node for node in ast.walk(tree) if isinstance(node, Loop)]
    return []
