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
    running = list(_running_loops())
    # The loops of generators pass the batches on to the one that trains.
    passing = list(itertools.takewhile(lambda it: it[1].f_code.co_flags & inspect.CO_GENERATOR, running))
    inner, outer = running[: len(passing) + 1], running[len(passing) + 1 :]
    if len(passing) == len(running) or not all(_takes_all(*it) for it in inner):
        return Length.UNKNOWN
    steps = _counters(ast.walk(inner[-1][0]))
    if not all(_counts_epochs(loop, steps) for loop, _ in outer):
        return Length.UNKNOWN
    may_leave = any(_may_leave(loop, _assigned(loop), frame) for loop, frame in inner)
    return Length.EPOCHS_OR_STEPS if may_leave else Length.EPOCHS


def _takes_all(loop: Loop, frame: FrameType) -> bool:
    """Whether it is the header of a loop that asks for the batch, and that sets no limit."""
    if isinstance(loop, ast.While) or frame.f_lineno > (loop.iter.end_lineno or 0):
        return False
    return not _calls(loop.iter, _LIMITS + _ENDLESS)


def _counts_epochs(loop: Loop, steps: set[str]) -> bool:
    """Whether a loop around the batches ends after some iterations, rather than by a counter of `steps`."""
    body = list(_outside_loops(loop))
    tests = [n.test for n in body if isinstance(n, ast.If) and any(map(_is_exit, n.body + n.orelse))]
    tests += [loop.test] if isinstance(loop, ast.While) else []
    tested = {ast.unparse(node) for test in tests for node in ast.walk(test)}
    if not tested.isdisjoint(steps):
        return False
    if isinstance(loop, ast.While):
        return not tested.isdisjoint(_counters(body))
    is_endless = _calls(loop.iter, _ENDLESS)
    return not is_endless or not tested.isdisjoint({ast.unparse(loop.target), *_counters(body)})


def _outside_loops(parent: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, Loop):
            yield node
            yield from _outside_loops(node)


def _counters(nodes: Iterable[ast.AST]) -> set[str]:
    """Returns the variables to which these statements add a constant."""
    additions = (node for node in nodes if isinstance(node, ast.AugAssign))
    return {ast.unparse(node.target) for node in additions if isinstance(node.value, ast.Constant)}


def _assigned(loop: Loop) -> set[str]:
    return {ast.unparse(node) for node in ast.walk(loop) if isinstance(getattr(node, "ctx", None), ast.Store)}


def _is_exit(node: ast.AST) -> bool:
    return isinstance(node, ast.Break | ast.Return) or isinstance(node, ast.Expr) and _calls(node, _EXITS)


def _may_leave(node: ast.AST, assigned: set[str], frame: FrameType) -> bool:
    """Whether a statement may leave its loop, other than for an option such as a dry run, or for a NaN."""
    if _is_exit(node):
        return True
    children: Iterable[ast.AST] = ast.iter_child_nodes(node)
    if isinstance(node, ast.If):
        is_option = isinstance(node.test, ast.Name | ast.Attribute) and ast.unparse(node.test) not in assigned
        has_comparison = any(isinstance(part, ast.Compare) for part in ast.walk(node.test))
        is_nan_test = _calls(node.test, _NAN_TESTS) and not has_comparison
        if is_option or is_nan_test or _is_turned_off(node.test, assigned, frame):
            children = node.orelse
    return any(_may_leave(child, assigned, frame) for child in children)


def _is_turned_off(test: ast.expr, assigned: set[str], frame: FrameType) -> bool:
    """Whether a test such as `max_steps and step >= max_steps` begins with an option that is false."""
    if not (isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And)):
        return False
    option, *others = test.values
    operands = [node for node in ast.walk(option) if isinstance(node, ast.Name | ast.Attribute)]
    # A counter, which a called function may change, would not also be the limit.
    limits = {ast.unparse(c) for o in others if isinstance(o, ast.Compare) for c in o.comparators}
    is_limit = any(ast.unparse(node) in limits - assigned for node in operands)
    if is_limit and not any(isinstance(node, ast.Call | ast.NamedExpr) for node in ast.walk(option)):
        with contextlib.suppress(Exception):
            return not eval(ast.unparse(option), frame.f_globals, dict(frame.f_locals))
    return False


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
