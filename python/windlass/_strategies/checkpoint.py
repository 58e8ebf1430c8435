"""Saves and restores the scripts' state with the checkpoints of a run that averages gradients."""

import contextlib
import zlib
from pathlib import Path
from typing import Any

from .._errors import note, warn
from .._runtime import _heap
from .._runtime._connection import Connection
from .._state import _devices, _model_file, _random, _tree
from .._state._files import write_atomically
from .._state._progress import Place, Position, Target
from . import drift
from .base import Strategy, shows_own_checkpoint, warn_about_unsaved_optimizer
from .peers import Peers

# The position at the end of the last training, from which a finished run can be extended.
FINAL_STATE_FILE = "final.state"
_OWN_CHECKPOINT = "the script has loaded its own checkpoint, so no work is skipped"
_OTHER_WEIGHTS = "the script continues from its own checkpoint, or starts with other weights than before"


def load(connection: Connection, starting_digest: str, resume: bool) -> None:
    """Reads the servers' state, and agrees with the other workers on whether the script skips to it."""
    launcher = connection.launcher
    saved = _tree.loads(connection.client.fetch(None, with_state=True))
    own_start = launcher.starts_over, starting_digest, _devices.hardware()
    found = Peers(connection).gather(own_start, "joining the run")
    _, digest, hardware = found[0]
    starts_over = any(starts_over for starts_over, *_ in found.values())
    is_exact = launcher.must_resume_exactly and not starts_over
    has_moved = saved.get("hardware", hardware) != hardware
    # The digests are those of the script's weights at its first start, at join and before the first step.
    connection.restart_point = {"init_from": saved.get("init_from"), "digests": [digest]}
    connection.restart_point |= {"hardware": hardware, "has_moved": has_moved}
    # Only the first checkpoint of a launch says where its embedding tables have come from.
    connection.restart_point["tables"] = saved.get("tables")
    if "position" not in saved:
        # Unless the script has loaded its own checkpoint, it starts over, with no steps to catch up on.
        if any(saved.get("digest") == own for _, own, _ in found.values()):
            connection.restart_point["repeats"] = (0, 0)
        elif is_exact and "digest" in saved:
            launcher.stop_run(_OTHER_WEIGHTS)
        return
    if not resume or shows_own_checkpoint(saved["digests"][0] != digest, has_moved):
        if is_exact:
            launcher.stop_run(_OTHER_WEIGHTS)
        note(_OWN_CHECKPOINT)
    elif saved["position"] is None or starts_over:
        if saved["position"] is None:
            problem = "the checkpoint does not say where in the script it was taken"
            if is_exact:
                launcher.stop_run(problem)
            warn(
                "starts-over",
                f"{problem}, so training starts again from its first step",
                hint="to continue from the checkpoint, loop over windlass.epochs() or windlass.steps()",
            )
        connection.restart_point["repeats"] = saved["reached"]
    else:
        connection.restart_point |= {"saved": saved, "digests": [digest, *saved["digests"][1:]]}
        connection.history, connection.resumed_training = saved["history"], saved["position"][0]
        connection.detach_history()
        connection.is_skipping = True
        if saved["fits"]:
            values = connection.variables.empty()
            connection.client.fetch(values)
            saved["tensors"] = connection.variables.views(values) | saved["tensors"]


class Checkpoints:
    """The part of checkpoints that concerns one training."""

    def __init__(self, strategy: Strategy, peers: Peers) -> None:
        self._strategy, self._peers = strategy, peers
        self._connection, self._replica, self._progress = (
            strategy.connection,
            strategy.replica,
            strategy.progress,
        )
        self._point = strategy.connection.restart_point
        self._saved: dict[str, Any] | None = self._point.pop("saved", None)
        self._joined_checksums: dict[str, str] = {}

    @property
    def is_repeating(self) -> bool:
        """Whether the script has started over, and has not yet caught up with the latest checkpoint."""
        return (self._progress.training, self._progress.steps) < tuple(self._point.get("repeats", (0, 0)))

    def load_initial_model(self) -> None:
        """Loads `--init-from` again if a resumed run, which has no such flag, starts over."""
        path, launcher = self._point["init_from"], self._connection.launcher
        if "repeats" in self._point and path and launcher.init_from is None and self._peers.is_leader:
            _model_file.load_into(self._replica, Path(path), self._connection.variables.names)

    def after_join(self) -> None:
        """Remembers the weights that all workers begin with."""
        self._joined_checksums = self._replica.checksums(self._replica.kinds())

    def before_training(self) -> bool:
        """Starts skipping toward any checkpoint. Returns False if the script has since loaded its own."""
        saved, digests = self._saved, self._point["digests"]
        if self._progress.training == 0:
            is_edited = self._replica.checksums(self._replica.kinds()) != self._joined_checksums
            digest = self._replica.digest() if is_edited else ""
            if self._replica.tables:
                digest += self._peers.broadcast(self._replica.tables.digest, "comparing embedding tables")
            if saved is not None and shows_own_checkpoint(digests[1:] != [digest], self._point["has_moved"]):
                if self._connection.launcher.must_resume_exactly:
                    self._connection.launcher.stop_run(_OTHER_WEIGHTS)
                note(_OWN_CHECKPOINT)
                saved, self._connection.is_skipping = None, False
            digests[1:] = [digest]
        is_unchanged, self._saved = saved is self._saved, None
        if saved is not None:
            self._head_for(saved)
        return is_unchanged

    def _head_for(self, saved: dict[str, Any]) -> None:
        launcher, tensors = self._connection.launcher, saved["tensors"]
        is_same_size = len(saved["workers"]) == launcher.size
        self._progress.is_resized = not is_same_size
        own = saved["workers"][launcher.rank if is_same_size else 0]
        progress = _tree.loads(saved["progress"]) | own["progress"]
        shapes = {name: array.shape for name, array in self._replica.outline().items()}
        if any(shapes.get(name) != array.shape for name, array in tensors.items()):
            self._connection.start_over(
                "the script trains another model than before the restart",
                hint="to continue from the checkpoint, add layers and pruning masks before training begins",
            )
        self._replica.write(tensors)

        def on_arrival() -> None:
            self._replica.write(tensors)
            self._replica.tables.discard_loaded()
            # This makes room for the optimizer's state.
            tensors.clear()
            if saved["shared"] is not None:
                self._replica.load_shared_state(_tree.loads(saved["shared"]), 0)
            _random.restore(own["random"])
            if is_same_size:
                self._replica.load_own_state(own["replica"])
                self._connection.client.restore_residuals(own["residuals"])
            else:
                _random.diverge(launcher.rank)
            self._connection.is_skipping = False

        target = Target(Position(*saved["position"]), progress, on_arrival, self._connection.start_over)
        self._progress.head_for(target)

    def save(self, place: Place | None) -> None:
        """Has the leader publish all workers' state. `place` is None if the script could not resume here."""
        self._strategy.check_finite()
        self._strategy.report_unrestored()
        # The servers, which may be on this node, are about to need their most memory.
        _heap.trim()
        progress = self._strategy.dump_progress()
        parts = _tree.loads(progress)
        hashes = {key: zlib.crc32(_tree.dumps(part)) for key, part in parts.items()}
        found = self._peers.gather((drift.fingerprint(self._replica), hashes), "saving a checkpoint")
        if len(found) < self._connection.launcher.size:
            return
        if place != Place.FINISH:
            drift.check({rank: fingerprint for rank, (fingerprint, _) in found.items()})
        # Only what differs from rank 0 is saved for each worker.
        differing = {key: part for key, part in parts.items() if hashes[key] != found[0][1][key]}
        own = {
            "progress": differing,
            "random": _random.capture(),
            "replica": self._replica.own_state(),
            "residuals": self._connection.client.residuals(),
        }
        workers = self._peers.gather(own, "sending its state for a checkpoint", receiver=0)
        if self._peers.is_leader:
            self._publish(place, progress, list(workers.values()))

    def _publish(self, place: Place | None, progress: bytes, workers: list[Any]) -> None:
        connection, variables, fits = (
            self._connection,
            self._connection.variables,
            self._strategy.fits_servers(),
        )
        state = {
            "init_from": self._point["init_from"],
            "digests": self._point["digests"],
            "hardware": self._point["hardware"],
            "reached": (self._progress.training, self._progress.steps),
            "position": None if place is None else tuple(self._progress.position(place)),
            "progress": progress,
            "history": connection.history,
            "workers": workers,
            "fits": fits,
            "shared": None,
        }
        if place == Place.FINISH:
            # The run is complete without this file.
            with contextlib.suppress(OSError):
                write_atomically(
                    connection.launcher.directory / FINAL_STATE_FILE, _tree.serialize(state).pieces
                )
        values = self._strategy.values_to_publish()
        if place == Place.FINISH and (self.is_repeating or not connection.launcher.keeps_checkpoints):
            return connection.client.publish(values)
        state["tensors"] = variables.remainder(self._replica) if fits else self._replica.read_all()
        try:
            state["shared"] = _tree.serialize(self._replica.shared_state())
        except TypeError as error:
            state["position"] = None
            warn_about_unsaved_optimizer(error, "a restart repeats the whole training")
        connection.client.publish(values, _tree.serialize(state).pieces)
