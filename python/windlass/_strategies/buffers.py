"""Owns the flat copies of a worker's variables, and moves them between the replica and the client."""

import math
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .._errors import note, refused
from .._runtime._connection import Connection
from .._state import _tree
from .._state._constants import Constants
from .._state._layout import Flat, flatten
from .._state._measures import is_finite
from .._state._memory import HostMemory
from .._state._packer import Correction, DevicePacker, Packer, joined
from .._state._replica import Kind, Named, Replica
from .._state._statistics import as_pushed
from .._state._unchanged import Unchanged
from .._windlass import DeviceVariables
from .precision import Precision

# Outside async and ssp, a worker continues after a background push from a weighted mean of its parameters and
# the servers' reply. This is the weight of the local parameters.
_LOCAL_WEIGHT = np.float32(0.5)


class _Parts(NamedTuple):
    """The moving variables, by what an exchange does with them."""

    # These decide about the parts, and only the first can be replaced with something of the same size.
    moving: dict[str, slice]
    frozen: int
    protected: int
    # A pull writes these two.
    trained: Packer
    untrained: Packer
    # The frozen parameters among the latter, the spans whose values are pushed, and those whose change is.
    parameters: Packer
    mixed: list[slice]
    subtracted: list[slice]


class Buffers:
    """The result of the last pull, the base that the next update is relative to, and that update.

    A pull writes only the *moving* variables, except for *protected* ones, which it would damage.
    """

    def __init__(self, connection: Connection, replica: Replica) -> None:
        self._connection, self._replica = connection, replica
        self._launcher, self._client = connection.launcher, connection.client
        self._variables = connection.variables
        self._values = self._base = connection.values
        # The replica's variables when a background push began, and as `capture` has found them.
        self._sent = self._local = self._base
        # The parameters that have not been trained so far.
        self.frozen = set(replica.names_of(Kind.FROZEN))
        self._constants = Constants(self._variables, replica, {}, self._launcher.directory)
        # The pulls at which variables could have become constants again.
        self._unsettled_pulls = 0
        # The first pull fills this.
        self._protected = Unchanged(replica, ())
        self._has_pulled = False
        self._mixed = {self._variables.names[index] for index in self._client.mixed_variables()}
        self._precision = Precision(connection, replica)
        self._look_ahead, self._looks_ahead = self._client.look_ahead(), self._client.looks_ahead()
        self._latest_parts: _Parts | None = None
        # The packer that has been given the choice of its device, and the constants whose buffers it reaches.
        self._placed: Packer | None = None
        self._pinned: Constants | None = None
        self._memories: list[HostMemory] = []
        # The packer that has encoded its part of `update`, and the one whose part of the other buffers is
        # outdated on the host.
        self._encoder: DevicePacker | None = None
        self._holder: DevicePacker | None = None
        self.is_update_finite = True
        self._early_statistics = ""

    @property
    def values(self) -> Flat:
        """The buffer that the next pull overwrites."""
        if self._latest_parts is not None:
            self._latest_parts.trained.wait()
        self._restore()
        return self._values

    def begin_push(self) -> tuple[Flat, tuple[DeviceVariables, Any] | None]:
        """Returns the buffer for the reply, and the result of any `DevicePacker.begin_exchange`."""
        packer, self._encoder = self._encoder, None
        if packer is None:
            return self.values, None
        self._holder = packer
        return self._values, packer.begin_exchange(self._values)

    def after_exchange(self) -> None:
        """Called after each push or pull."""
        for memory in self._memories:
            memory.after_exchange()

    def _restore(self) -> None:
        """Gives the host what only a device has. No push may be in progress."""
        holder, self._holder = self._holder, None
        if holder is not None:
            holder.restore(self._values, self._base, self._sent)

    @property
    def update(self) -> Flat:
        """The buffer for a push, which stays zero for the constants."""
        return self._constants.update

    def _parts(self) -> _Parts:
        moving, protected, old = self._constants.moving, self._protected.checksums, self._latest_parts
        sizes = len(self.frozen), len(protected)
        if old is not None and old.moving is moving and (old.frozen, old.protected) == sizes:
            return old
        untrained = {*self.frozen, *self._variables.statistics}
        written = {name: place for name, place in moving.items() if name not in protected}
        others = {name: place for name, place in written.items() if name in untrained}
        trained = self._packer(written.keys() - others)
        if old is not None:
            old.trained.wait()
            trained = old.trained if old.trained.indices == trained.indices else trained
        mixed = joined(place for name, place in others.items() if name in self._mixed)
        subtracted = joined(place for name, place in others.items() if name not in self._mixed)
        self._latest_parts = _Parts(
            moving,
            *sizes,
            trained,
            self._packer(others),
            self._packer(others.keys() & self.frozen),
            mixed,
            subtracted,
        )
        return self._latest_parts

    def _current_parts(self) -> _Parts:
        """Like `_parts`, with a packer that fits the tensors and the buffers. No push may be running."""
        parts = self._parts()
        if isinstance(old := parts.trained, DevicePacker) and (new := old.regrouped()) is not old:
            old.wait()
            self._placed, self._latest_parts = new, (parts := parts._replace(trained=new))
        if self._holder is not parts.trained:
            self._restore()
        return parts

    def _packer(self, names: Collection[str]) -> Packer:
        indices = {name: index for index, name in enumerate(self._variables.names) if name in names}
        return self._replica.packer(self._variables.layout, indices)

    def _set_base(self, base: Flat) -> None:
        self._restore()
        self._base = base
        self._parts().trained.forget_base()

    def close(self) -> None:
        """Frees what the packers hold on a device."""
        self._parts().trained.wait()
        self._latest_parts = self._placed = self._encoder = self._holder = None

    # Constants

    def begin(self) -> None:
        """Gives the replica the tensors of the servers, except for the constants that it already has."""
        # A pull is exact unless it is compressed, but it may leave frozen parameters alone. After the
        # training, it returns nothing.
        needs_values = self._launcher.is_compressed or bool(self.frozen) or self._client.is_idle()
        candidates = self.declare_own_constants()
        self.load_exact(with_values=needs_values, with_state=True)
        if differing := self._constants.moving.keys() & candidates:
            written = {n: a for n, a in self._constants.views(self._values).items() if n in differing}
            self._declare_constants(self._replica.as_stored(written))

    def declare_own_constants(self) -> list[str]:
        """Declares all variables that may be constants, and returns them."""
        self._declare_constants(self._replica.read(candidates := self._candidates()))
        return candidates

    def _candidates(self) -> list[str]:
        frozen = [Kind.FROZEN] if self._connection.share == "updates" else []
        return self._variables.exact_names(self._replica, Kind.STATISTIC, *frozen)

    def _declare_constants(self, arrays: Named) -> None:
        """Adds constants with the replica's contents. The servers send those for which theirs differ."""
        contents = {name: self._values[self._variables.places[name]] for name in self._constants.checksums}
        contents |= {name: flatten(array) for name, array in arrays.items()}
        if not (contents or self._connection.has_constants):
            return
        self._client.declare_constants(self._variables.some_pieces(contents))
        self._constants = Constants(self._variables, self._replica, contents, self._launcher.directory)
        self._connection.values = self._values = self._base = self._constants.buffer(moving=self.values)
        self._connection.has_constants = True

    def _settle(self) -> None:
        """Makes variables constants again after a change, such as loading a pretrained base.

        The attempts become ever rarer, because a target network keeps changing.
        """
        if self._unsettled_pulls and self.frozen.isdisjoint(self._constants.moving):
            return
        self._unsettled_pulls += 1
        if self._unsettled_pulls.bit_count() == 1:
            pulled, protected = self._constants.views(self._values), self._protected.checksums
            own = self._replica.read([name for name in self._candidates() if name in pulled])
            if settled := {n: a for n, a in own.items() if n in protected or np.array_equal(a, pulled[n])}:
                self._declare_constants(settled)

    def release(self, names: Collection[str]) -> None:
        """Makes these variables moving ones."""
        self._constants.release(names)

    def release_edited(self) -> None:
        """Makes the constants that the script has changed moving ones."""
        self._constants.release_edited()

    def notice_edits(self, is_every_step: bool = False) -> None:
        """Like `Constants.release_edited`, and also ends the protection of changed variables."""
        self._constants.release_edited(is_every_step)
        self._protected.remove(self._protected.edited(is_every_step))

    def check_frozen(self, hint: str) -> None:
        """Notices tensors that the script has unfrozen."""
        for name in self._replica.trained_among(self.frozen) if self.frozen else ():
            if name not in self._variables.places:
                raise refused(f"{name} was frozen at the start, so the servers do not store it", hint=hint)
            self.frozen.remove(name)

    def check_dtypes(self) -> None:
        """Raises `Refused` if the script trains a variable in another type than the run sends it in."""
        self._precision.check(self._constants.moving)

    # Loading

    def load_pulled(self) -> None:
        """Gives the replica the moving variables of the last pull."""
        if not self._has_pulled and self._connection.share == "updates":
            self._protected = Unchanged(self._replica, self._names_to_protect())
        self._has_pulled = True
        self._notice_pulled_constants()
        parts = self._current_parts()
        parts.untrained.write(self._values)
        (parts.trained.write if self._holder is None else self._holder.write_reply)(self._values)
        self._settle()
        self._base, constants, protected = self._values, self._constants, self._protected.checksums
        self._precision.after_pull()
        if self._replica.rounds_parameters and not self._precision.is_as_stored(constants.moving, protected):
            # The rounding error must not count as a change.
            others = constants.moving.keys() & {*protected, *self._variables.statistics}
            unread = others if self._holder is None else others | self._holder.indices.keys()
            stored = self._replica.as_stored(constants.views(self._values, without=unread))
            self._base = constants.pack(constants.buffer(), stored | self._replica.read(others))

    def _names_to_protect(self) -> list[str]:
        stored = self.frozen & self._variables.places.keys()
        # A lossy codec must not round frozen parameters, and the update of an infinite mask would be NaN.
        return list(stored) if self._launcher.is_compressed else self._replica.non_finite(stored)

    def _notice_pulled_constants(self) -> None:
        if self._constants.checksums:
            self._constants.release_received(self._client.constants())

    def _fetch(self, into: Flat, with_state: bool = False) -> NDArray[np.uint8]:
        """Fetches parameters to load. Afterward, all variables that differ from the replica's are moving."""
        state, are_constant = self._client.fetch_changes(into, with_state, self._precision.may_round())
        self._constants.release_received(are_constant)
        self._constants.release_edited()
        return state

    def load_exact(self, with_values: bool, with_state: bool) -> None:
        """Loads what the servers store. No push may follow before the next pull."""
        replica = self._replica
        self._client.forget_pull()
        state = self._fetch(self.values, with_state) if with_values else self._client.fetch(None, with_state)
        if len(state):
            tensors, kinds = replica.with_own_names(_tree.loads(state)["tensors"]), replica.kinds()
            # Joining has read these already.
            own = replica.read([n for n in tensors if n in kinds and n not in self._variables.places])
            replica.write({n: tensors[n] for n, a in own.items() if not np.array_equal(a, tensors[n])})
        if with_values:
            replica.write(self._constants.views(self._values))
            self._set_base(self._base)

    def load_result(self, edits: dict[str, Flat]) -> None:
        """Gives the replica the servers' variables, except for the elements of `final_edits`."""
        self._fetch(result := self._constants.buffer())
        for name, edited in edits.items():
            np.copyto(result[self._variables.places[name]], edited, where=~np.isnan(edited))
        self._replica.write(self._constants.views(result))

    # Edits

    def rebase(self, names: Collection[str]) -> None:
        """Measures the next update of these variables from their current values."""
        constants = self._constants
        constants.release_edited()
        self._restore()
        local = self._replica.read([name for name in names if name in constants.moving])
        self._set_base(constants.pack(constants.buffer(moving=self._base), local))
        self._protected.refresh(self.frozen.intersection(names))

    def forget_step(self, loaded: Collection[str] | None) -> None:
        """Called when the script has loaded these variables, or all."""
        if loaded is None or self._parts().trained.indices.keys() <= set(loaded):
            self._look_ahead.forget_step()

    def _ignored_edits(self) -> set[str]:
        return {*self._protected.checksums, *self._variables.statistics}

    def edits(self) -> Named:
        """Returns what the script has added to its parameters since the base."""
        self.notice_edits()
        self._restore()
        base = self._constants.views(self._base, without=self._ignored_edits())
        own = self._replica.read(base)
        return {name: a - base[name] for name, a in own.items() if not np.array_equal(a, base[name])}

    def final_edits(self, follows_background_push: bool) -> dict[str, Flat]:
        """Returns the variables that the script has edited since its last push, with NaN where it has not."""
        self._restore()
        unedited = self._sent if follows_background_push else self._base
        self.notice_edits()
        # No push follows, so its buffer is free. One variable at a time needs no mask of the whole model.
        local, edits, ignored = self._constants.pack(self.update), {}, self._ignored_edits()
        for name, place in self._constants.moving.items():
            np.copyto(local[place], np.nan, where=name in ignored or local[place] == unedited[place])
            if not np.isnan(local[place]).all():
                edits[name] = local[place]
        return edits

    def copy_moving(self) -> Named:
        """Returns copies of the replica's moving variables."""
        return self._replica.copy(self._constants.moving)

    # Updates

    def compute_update(self, steps: int, momentum: float | None, continues: bool = False) -> float:
        """Fills `update` from the replica, or with `--in-flight 2` from the last `capture`.

        Returns the norm of the trained parameters' change. `continues` announces `take_corrected_step`, and
        the other arguments are those of `Correction`.
        """
        correction = Correction(self._look_ahead, steps, momentum)
        parts, is_captured = self._placed_parts(), self._launcher.syncs_in_background
        trained, update, local = parts.trained, self.update, self._local
        if isinstance(trained, DevicePacker):
            self._encoder = trained
            if continues:
                trained.continue_ahead()
        if is_captured and not isinstance(trained, DevicePacker):
            norm = correction.apply(update, self._base, {span.start: local[span] for span in trained.spans})
        else:
            norm = trained.subtract(update, self._base, correction)
        if is_captured:
            for span in parts.untrained.spans:
                update[span] = local[span]
        else:
            parts.untrained.read_into(update)
        self._subtract_untrained(parts)
        self._measure_replaced()
        are_finite = (is_finite(update[span]) for span in parts.untrained.spans)
        self.is_update_finite = math.isfinite(norm) and all(are_finite)
        return norm

    def _placed_parts(self) -> _Parts:
        """Chooses the device after a step, when the script has allocated what it needs."""
        parts, link, self._encoder = self._current_parts(), self._launcher, None
        if parts.trained is not self._placed:
            copies = 1 + self._looks_ahead + link.syncs_in_background
            self._placed = parts.trained.on_device(self._client, copies, link.workers_per_gpu)
            self._latest_parts = parts = parts._replace(trained=self._placed)
        if self._pinned is not self._constants:
            self._pinned = self._constants
            self._move_buffers(parts.trained)
        return parts

    def _move_buffers(self, packer: Packer) -> None:
        """Moves `values` and `update` to the best memory, unless constants would waste most of it."""
        if 2 * sum(span.stop - span.start for span in self._constants.spans) < len(self._values):
            self._memories = []
            return
        packer.wait()
        self._memories, old = [packer.allocate(self._client) for _ in range(2)], self._values
        values, self._constants.update = (memory.array.view(np.float32) for memory in self._memories)
        values[:] = old
        self._connection.values = self._values = values
        self._base, self._sent, self._local = (
            values if flat is old else flat for flat in (self._base, self._sent, self._local)
        )

    def _subtract_untrained(self, parts: _Parts) -> None:
        """Turns the values of the untrained variables in `update` into what is pushed."""
        update, base, moving = self.update, self._base, self._constants.moving
        for span in parts.mixed:
            update[span] = as_pushed(update[span], base[span])
        for span in parts.subtracted:
            np.subtract(base[span], update[span], out=update[span])
        for name in self._protected.checksums.keys() & moving:
            update[moving[name]] = 0

    def _measure_replaced(self) -> None:
        """A refreshed target network has made the whole way to the same values on each worker.

        Adding up these stale changes would overshoot, so they are measured from the servers' current values.
        """
        if self._launcher.mode in ("sync", "fedavg", "fedasync"):
            return
        update, base, moving = self.update, self._base, self._constants.moving
        if replaced := [moving[name] for name in self.frozen & moving.keys() if update[moving[name]].any()]:
            self._client.fetch_changes(current := self._constants.buffer(), False)
            for place in replaced:
                update[place] += current[place] - base[place]

    # Pushes in the background

    def _host_packers(self, parts: _Parts) -> list[Packer]:
        return [packer for packer in (parts.trained, parts.untrained) if not isinstance(packer, DevicePacker)]

    def capture(self) -> None:
        """Copies the moving variables that no device computes on, for `merge_reply` and `compute_update`."""
        self._local = self._constants.spare(self._sent)
        for packer in self._host_packers(self._parts()):
            packer.read_into(self._local)

    def take_corrected_step(self) -> None:
        """Until its reply arrives, a worker continues from what `update` does to the servers' parameters."""
        parts, local = self._parts(), self._local
        if self._looks_ahead and not isinstance(parts.trained, DevicePacker):
            for span in parts.trained.spans:
                np.subtract(self._base[span], self.update[span], out=local[span])
            parts.trained.write(local)
        # The rounding of a merged reply must not count as a change.
        for packer in self._host_packers(parts) if self._replica.rounds_parameters else ():
            packer.read_into(local)
        self._sent = local

    def merge_reply(self, has_stepped: bool) -> None:
        """Mixes the reply to a background push with the progress until the last `capture`."""
        captured = self._parts().untrained
        self._notice_pulled_constants()
        parts, local, values, sent = self._current_parts(), self._local, self._values, self._sent
        self._base, adds = values, self._launcher.mode in ("async", "ssp") or not has_stepped
        if not adds:
            note("with `--in-flight 2`, a worker averages each reply with the steps that it took meanwhile")
        if parts.untrained is not captured:
            parts.untrained.read_into(local)
        # Adding the local change to the reply could make a variance negative.
        means = [(span, (local[span] + values[span]) / 2) for span in parts.mixed if adds]
        for span in (span for packer in self._host_packers(parts) for span in packer.spans):
            if adds:
                local[span] -= sent[span]
                local[span] += values[span]
            else:
                local[span] *= _LOCAL_WEIGHT
                local[span] += (1 - _LOCAL_WEIGHT) * values[span]
        for span, mean in means:
            local[span] = mean
        for packer in self._host_packers(parts):
            packer.write(local)
        if isinstance(parts.trained, DevicePacker):
            parts.trained.merge_reply(values, sent, None if adds else float(_LOCAL_WEIGHT))
        self._settle()

    # Gradients

    def gradient_packer(self) -> Packer:
        """Returns the packer of the trained parameters. No push may be in progress."""
        return self._current_parts().trained

    def edited_parameter(self) -> str | None:
        """Returns the first that differs from the base."""
        parts = self._current_parts()
        return parts.trained.edited(self._base) or parts.parameters.edited(self._base)

    def read_gradients(self) -> None:
        """Fills `update` from the replica's gradients and statistics."""
        parts = self._begin_gradients()
        are_finite = parts.trained.read_gradients(self.update)
        self._read_statistics(parts)
        self.is_update_finite &= are_finite

    def begin_early_gradients(self) -> Packer:
        """Like `read_gradients`, but leaves the gradients to the caller, and returns their packer."""
        parts = self._begin_gradients()
        self._early_statistics = parts.untrained.digest()
        self._read_statistics(parts)
        if isinstance(parts.trained, DevicePacker):
            self.detach_base(is_pulled=True)
        return parts.trained

    def changed_statistic(self) -> str | None:
        """Returns the first that has changed since `begin_early_gradients`."""
        self._constants.release_edited(is_every_step=True)
        if self._parts().untrained.digest() == self._early_statistics:
            return None
        places, pushed = self._variables.places, self.pushed_statistics()
        return next(
            (n for n, now in pushed.items() if now.tobytes() != self.update[places[n]].tobytes()), None
        )

    def _begin_gradients(self) -> _Parts:
        self._constants.release_edited(is_every_step=True)
        parts = self._placed_parts()
        self._encoder = parts.trained if isinstance(parts.trained, DevicePacker) else None
        return parts

    def _read_statistics(self, parts: _Parts) -> None:
        parts.untrained.read_into(self.update)
        self._subtract_untrained(parts)
        for span in parts.parameters.spans:
            self.update[span] = 0
        self.is_update_finite = all(is_finite(self.update[span]) for span in parts.untrained.spans)

    def pushed_statistics(self) -> dict[str, Flat]:
        """Returns what a push of gradients holds for each running statistic."""
        self._constants.release_edited(is_every_step=True)
        places, statistics = self._variables.places, self._variables.statistics
        moving = self._replica.read([name for name in statistics if name in self._constants.moving])
        zeros = {name: self.update[places[name]] for name in self._constants.checksums}
        pairs = {name: (flatten(array), self._base[places[name]]) for name, array in moving.items()}
        if self._mixed:
            return zeros | {name: as_pushed(values, base) for name, (values, base) in pairs.items()}
        return zeros | {name: base - values for name, (values, base) in pairs.items()}

    def stage_gradients(self, pieces: Sequence[Flat]) -> None:
        """Copies a piece for each variable into `update`, because the script may overwrite its own."""
        for name, piece in zip(self._variables.names, pieces, strict=True):
            if name in self._constants.moving:
                self.update[self._constants.moving[name]] = piece
        self.is_update_finite = is_finite(self.update)

    def detach_base(self, is_pulled: bool) -> None:
        """Makes a copy of the last pull, or else of the replica, the base. A push overwrites `values`."""
        parts, base = self._parts(), self._constants.spare()
        for packer in self._host_packers(parts):
            if is_pulled:
                for span in packer.spans:
                    base[span] = self._base[span]
            else:
                packer.read_into(base)
        if isinstance(parts.trained, DevicePacker):
            parts.trained.hold_base(self._base)
            self._holder = parts.trained
        self._base = base
