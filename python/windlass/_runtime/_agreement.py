"""Reports if a worker has another script, other arguments, other data or another model than worker 0.

Worker 0 posts what it has at the coordinator. The others compare that with their own, and post what differs,
so that worker 0 shows it too. No worker waits for another, so the comparison is repeated a few times.
"""

import functools
import json
import math
import shlex
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple

from .._errors import diagnostic, if_script_joins, refused, warn
from .._windlass import RolledBack, RunEnded
from . import _fingerprint, _sketch
from ._launcher import Launcher
from ._sources import user_modules

# The steps of each training after which the comparison is repeated.
STEPS = (1, 2, 4, 8)
# The files among a script's arguments that are compared.
_CONFIG_SUFFIXES = (".json", ".toml", ".yaml", ".yml")
# These keep a post within the coordinator's limits.
_FILES_MAX, _RECORDS_MAX, _TEXT_MAX = 1000, 16, 1000
_WARNINGS_MAX = 4
_BATCHES = 3
# Marks a difference that is certain to give a wrong result, and fails the run.
_ERROR = ""
_IDENTICAL_BATCHES = "identical-batches"
_ARGUMENTS = sys.argv[1:]

NORMALIZE_HINT = (
    "to match that, give all workers equal batches with drop_last=True, sum the loss, and divide it by "
    "windlass.mean() of the total weight"
)

Kind = Literal[
    "batches",
    "client weights",
    "datasets",
    "draws",
    "examples",
    "frozen",
    "isolated models",
    "late edits",
    "loss factors",
    "loads",
    "stream examples",
    "streams",
    "whole loaders",
]
_records: dict[str, dict[str, Any]] = {}


def late_edit_hint() -> str:
    """Returns the remedy for an edit of the parameters that has missed its round."""
    return "to make the change a part of each worker's update, " + if_script_joins(
        "as at a site, pass validate= to join(), or use windlass.train_clients()",
        otherwise="run the script at the sites of a study, which `windlass serve` can hold on one machine",
    )


class Difference(NamedTuple):
    """One result of the comparison."""

    # The name of the warning, or `_ERROR`.
    name: str
    problem: str
    hint: str


def record(kind: Kind, key: str, value: Any) -> None:
    """Records something to compare between the workers that use this key."""
    if len(records := _records.setdefault(kind, {})) < _RECORDS_MAX:
        records[key] = value


def record_latest(kind: Kind, key: str, value: Any) -> None:
    """Like `record`, but makes room by forgetting the oldest record."""
    if len(records := _records.setdefault(kind, {})) >= _RECORDS_MAX:
        del records[next(iter(records))]
    records[key] = value


def describe_dataset(dataset: Any) -> _fingerprint.Fingerprint:
    """Summarizes a dataset for `record`. Call this before loading a batch, which may fill a cache in it."""
    if len(_records.get("datasets", ())) < _RECORDS_MAX:
        with diagnostic():
            return [[len(dataset)], *_fingerprint.of_dataset(dataset)]
    return []


def describe_examples(dataset: Any, is_reshuffled: bool) -> tuple[_sketch.Sketch, bool] | None:
    """Like `describe_dataset`, for data that Windlass partitions, either once or at random in each epoch."""
    if len(_records.get("examples", ())) < _RECORDS_MAX:
        with diagnostic():
            return _sketch.of_dataset(dataset), is_reshuffled
    return None


class BatchRecorder:
    """A recorder of a few consecutive batches, which should differ from those of the other workers."""

    def __init__(self, key: str) -> None:
        self._key, self.remaining = key, _BATCHES
        self._checksums: list[int] = []

    def add(self, batch: Any) -> None:
        """Called with each batch. A constant one, such as a whole graph, says nothing about the examples."""
        if self.remaining:
            self.remaining -= 1
            with diagnostic():
                self._checksums.append(_fingerprint.checksum(0, batch))
            if not self.remaining and len(set(self._checksums)) > 1:
                record("batches", self._key, self._checksums)


def identical_batches() -> Difference:
    """Returns the warning for workers whose inputs or gradients are equal."""
    return Difference(
        _IDENTICAL_BATCHES,
        "the workers seem to train on the same batches, so they repeat each other's work",
        if_script_joins(
            "partition the data with windlass.shard(), or let windlass.torch.join() partition a loader, and "
            "iterate over the one that it returns",
            otherwise="partition the data with windlass.shard(), or read it through a PyTorch DataLoader",
        ),
    )


@diagnostic()
def compare(link: Launcher) -> None:
    """Compares what is known so far. Raises `Refused` if that shows the run to be wrong."""
    if link.client is None or link.is_private or link.size == 1 or not (link.is_node or _records):
        return
    own = _records | (_describe_node(link) if link.is_node else {})
    try:
        first = link.client.post("agreement", b"" if link.rank else json.dumps(own).encode())[0]
        found = list(_differences(link, own, json.loads(first))) if first and link.rank else []
        posted = link.client.post("disagreement", json.dumps(found).encode() if found else b"")
    except RolledBack:
        link.restart()
    except RunEnded:
        return  # The next call rejoins, or reports the end.
    if link.rank == 0:
        found = [difference for text in posted if text for difference in json.loads(text)]
    for name, problem, hint in found:
        if name == _ERROR:
            raise refused(problem, hint=hint)
    for difference in found[:_WARNINGS_MAX]:
        show(link, Difference(*difference))


@functools.cache
def show(link: Launcher, difference: Difference) -> None:
    """Gives a warning once. Reports learn about identical batches even if the user has silenced it."""
    warn(difference.name, difference.problem, hint=difference.hint)
    if difference.name == _IDENTICAL_BATCHES and link.client is not None:
        try:
            link.client.report_identical_batches()
        except RolledBack:
            link.restart()
        except RunEnded:
            pass  # The next call rejoins, or reports the end.


def _describe_node(link: Launcher) -> dict[str, Any]:
    files = {name: Path(path) for path, name in user_modules().items()}
    paths = (Path(argument.rpartition("=")[2]) for argument in _ARGUMENTS)
    files |= {path.name: path for path in paths if path.suffix in _CONFIG_SUFFIXES}
    return {
        "run": link.directory_name,
        "arguments": shlex.join(_ARGUMENTS),
        "files": {name: [path.name, _hash(path)] for name, path in list(files.items())[:_FILES_MAX]},
    }


@functools.cache
def _hash(path: Path) -> int | None:
    try:
        return zlib.crc32(path.read_bytes().replace(b"\r\n", b"\n"))
    except OSError:
        return None


def _differences(link: Launcher, own: dict[str, Any], first: dict[str, Any]) -> Iterator[Difference]:
    def pairs(kind: str) -> list[tuple[Any, Any]]:
        others = first.get(kind, {})
        return [(value, others[key]) for key, value in own.get(kind, {}).items() if key in others]

    worker = f"worker {link.rank}"
    files = [
        name for (name, ours), (_, theirs) in pairs("files") if None not in (ours, theirs) and ours != theirs
    ]
    if files:
        problem = f"the copy of {', '.join(files)[:_TEXT_MAX]} on {worker} differs from that on worker 0"
        yield Difference("different-files", problem, "copy the same files to every node, and start a new run")
    command_hint = "unless that is intended, stop the run, and start the same command on every node"
    if own.get("run") != first.get("run"):
        problem = f"{worker} was started for the run {own.get('run')}, but has joined {first.get('run')}"
        yield Difference("different-command", problem, command_hint)
    if own.get("arguments") != first.get("arguments") and link.partition != "own":
        ours, theirs = (str(node.get("arguments"))[:_TEXT_MAX] for node in (own, first))
        problem = f"the script has the arguments `{ours}` on {worker}, but `{theirs}` on worker 0"
        yield Difference("different-command", problem, command_hint)
    for (sketch, is_reshuffled), (other, _) in filter(all, pairs("examples")):
        yield from _moved_examples(worker, sketch, other, is_reshuffled)
    if any(_sketch.have_moved_examples(*pair) for pair in pairs("stream examples")):
        yield Difference(
            _ERROR,
            f"{worker} and worker 0 each trained on all of their own stream, but the streams have examples "
            "in common, which an epoch therefore repeats",
            "sort the stream's files, and give its shuffles the same seed on all workers; if the script "
            "splits the stream itself, or the repeats are intended, pass partition=False to join()",
        )
    if not all(_fingerprint.are_equal(*pair) for pair in pairs("datasets") if all(pair)):
        problem = (
            f"the data of {worker} differs from that of worker 0, or is in another order, so their "
            "partitions overlap and miss examples, unless random augmentations are the only difference"
        )
        yield Difference(
            "different-data", problem, "sort lists of files, seed any split, and partition only common data"
        )
    if any(_are_separate(*pair) for pair in pairs("isolated models")):
        yield Difference(
            _ERROR,
            f"{worker} and worker 0 never exchanged gradients, so each has trained a model of its own",
            "wrap the model in DistributedDataParallel, also on CPUs, and call the wrapper",
        )
    if any(ours == theirs for ours, theirs in pairs("batches")):
        yield identical_batches()
    if any(ours != theirs for ours, theirs in pairs("streams")):
        problem = (
            f"some batches in the stream of {worker} differ from those of worker 0, so taking every n-th "
            "batch repeats and misses examples, unless random augmentations are the only difference"
        )
        yield Difference("different-streams", problem, "sort lists of files, and seed the stream's shuffles")
    if any(_fingerprint.are_equal(*pair) for pair in pairs("whole loaders")):
        problem = (
            f"a loader gives {worker} the same batches as worker 0, because its DistributedSampler spans "
            "only the processes of one worker"
        )
        yield Difference("overlapping-samplers", problem, "partition its data with windlass.shard()")
    for library in sorted({ours for ours, _ in pairs("draws")}):
        problem = (
            f"clients use a `{library}` generator that has the same state on several workers, so they draw "
            "the same numbers, at least in each worker's first call, unless they seed it again"
        )
        yield Difference(
            "identical-draws",
            problem,
            "create it in the client's function, with the seed np.random.randint(2**31)",
        )
    if any(ours != theirs for ours, theirs in pairs("frozen")):
        problem = f"the frozen parameters of {worker} differ from those of worker 0, and are not synchronized"
        yield Difference("different-frozen-parameters", problem, "load them on every worker")
    if not all(_weigh_alike(*pair) for pair in pairs("loss factors")):
        problem = (
            "each worker divides its loss by another number, such as its count of tokens, so the gradient "
            "differs from that of the joined batch, as it does under DDP"
        )
        yield Difference("loss-normalization", problem, NORMALIZE_HINT)
    if any(ours != theirs for ours, theirs in pairs("late edits")):
        problem = (
            f"worker 0 and {worker} changed their parameters in different ways after their batches, when "
            "the updates of that round had already been sent"
        )
        yield Difference(_ERROR, problem, late_edit_hint())
    if any(ours != theirs for ours, theirs in pairs("client weights")):
        yield Difference(
            "different-weights",
            "the clients load different weights, but those of worker 0 replace the global model, whereas in "
            "a study each site's would be a part of its next update",
            "to control what each client starts from and sends, use windlass.train_clients()",
        )
    if any(ours > theirs for ours, theirs in pairs("loads")):
        problem = f"{worker} loaded weights when worker 0 did not, so they did not replace those of the run"
        yield Difference(
            "different-weights",
            problem,
            "load them on worker 0 too, and base the decision on windlass.mean()",
        )


def _moved_examples(
    worker: str, ours: _sketch.Sketch, theirs: _sketch.Sketch, is_reshuffled: bool
) -> Iterator[Difference]:
    """Another order is harmless enough if each worker draws a new random part of the data in every epoch."""
    is_reordered = ours["contents"] == theirs["contents"] is not None
    if not _sketch.have_moved_examples(ours, theirs) or is_reordered and is_reshuffled:
        return
    if is_reordered:
        problem = (
            f"the data of {worker} is in another order than that of worker 0, so their partitions overlap, "
            "and some examples are in none"
        )
    else:
        problem = (
            f"{worker} and worker 0 have split or shuffled the same data differently, so their partitions "
            "overlap, and each may train on examples that the other holds out"
        )
    hint = "give each split and shuffle a fixed seed, as in np.random.default_rng(0), and sort lists of files"
    on_purpose = "; if the data differs on purpose, do not shard() it, and pass partition=False with a loader"
    yield Difference(_ERROR, problem, hint + if_script_joins(on_purpose, otherwise=""))


def _are_separate(ours: list[Any], theirs: list[Any]) -> bool:
    """Whether models of the same shapes differed, at the last step that both workers have sampled."""
    last = min(len(ours), len(theirs)) - 1
    (our_shapes, our_parameters), (their_shapes, their_parameters) = ours[last], theirs[last]
    return bool(our_shapes == their_shapes and our_parameters != their_parameters)


def _weigh_alike(ours: list[float], theirs: list[float]) -> bool:
    """Under mixup, each worker divides the same total weight among the terms of its loss in another way."""
    return _fingerprint.are_close(ours, theirs) or math.isclose(sum(ours), sum(theirs), rel_tol=1e-6)
