"""Copies tensors of a replica to and from their places in a flat buffer."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from .._errors import refused
from .._windlass import Client, DeviceVariables, LookAhead
from . import _tree
from ._layout import Flat, FlatLayout, flatten
from ._memory import HostMemory

if TYPE_CHECKING:
    from ._replica import Replica


class Correction(NamedTuple):
    """What turns the change of the trained parameters into an update."""

    look_ahead: LookAhead
    # The worker's steps before this update, and its optimizers' momentum if that is known.
    steps: int
    momentum: float | None

    def apply(self, update: Flat, base: Flat, stepped: Mapping[int, Flat]) -> float:
        """Computes the update of each piece, which is given by its start. Returns the norm of the change."""
        pieces, starts = list(stepped.values()), list(stepped)
        return self.look_ahead.subtract_and_correct(update, base, pieces, starts, self.steps, self.momentum)


class Packer:
    """A fixed set of tensors. This class handles one at a time, and a framework may handle many at once."""

    def __init__(self, replica: "Replica", layout: FlatLayout, indices: Mapping[str, int]) -> None:
        """`indices` has the index of each tensor in the layout, in ascending order."""
        self._replica, self._layout, self.indices = replica, layout, indices
        self.spans = joined(layout.slices[index] for index in indices.values())

    def pieces(self) -> dict[int, Flat]:
        """Returns the elements in pieces, by their starts. A piece may be a view of a tensor."""
        pieces = {}
        for name, array in self._replica.read(self.indices).items():
            place, flat = self._layout.slices[self.indices[name]], flatten(array)
            if flat.size != place.stop - place.start:
                raise resized(name)
            if flat.size:
                pieces[place.start] = flat
        return pieces

    def read_into(self, flat: Flat) -> Flat:
        """Copies the tensors into a buffer, and returns that."""
        for start, piece in self.pieces().items() if self.indices else ():
            flat[start : start + piece.size] = piece
        return flat

    def write(self, flat: Flat) -> None:
        """Copies a buffer into the tensors."""
        if self.indices:
            self._replica.write({name: self._layout.view(flat, i) for name, i in self.indices.items()})

    def digest(self) -> str:
        """Returns a hash of the tensors in their own types."""
        return _tree.digest(self._replica.read(self.indices).values())

    def subtract(self, update: Flat, base: Flat, correction: Correction) -> float:
        """Writes the corrected change since `base` to `update`, and returns the norm of that change.

        `base` must be what `write` has last stored in the tensors, unless `forget_base` has followed.
        """
        return correction.apply(update, base, self.pieces()) if self.indices else 0.0

    def edited(self, base: Flat) -> str | None:
        """Returns the first tensor that has changed since `base`, which is as for `subtract`."""
        for start, piece in self.pieces().items() if self.indices else ():
            if (differs := piece != base[start : start + piece.size]).any():
                return self._name_at(start + int(differs.argmax()))
        return None

    def _name_at(self, offset: int) -> str:
        return next(name for name, index in self.indices.items() if offset < self._layout.slices[index].stop)

    def read_gradients(self, update: Flat) -> bool:
        """Like `subtract`, for the tensors' gradients. Returns whether they are finite."""
        raise NotImplementedError

    def on_device(self, client: Client, copies: int, workers: int) -> "Packer":
        """Returns a `DevicePacker`, if this many workers have room on the tensors' device.

        Each of them needs this many copies of the tensors, apart from any that the codecs need.
        """
        return self

    def forget_base(self) -> None:
        """Called when the next `subtract` has another base."""

    def allocate(self, client: Client) -> HostMemory:
        """Returns memory for a flat buffer that the device and the servers reach with the fewest copies."""
        return HostMemory(client, 4 * self._layout.size)

    def wait(self) -> None:
        """Waits until `write` has read its buffer."""


class DevicePacker(Packer):
    """A packer that computes and encodes updates, and decodes pulls, on the tensors' device.

    Its parts of the flat buffers on the host are then outdated, until `restore` is called.
    """

    def regrouped(self) -> "DevicePacker":
        """Returns a successor if the script has moved or converted the tensors, and else this packer."""
        raise NotImplementedError

    def begin_exchange(self, values: Flat) -> tuple[DeviceVariables, Any] | None:
        """Called before the push of the last `subtract`. Returns its encoded variables and their residual."""
        raise NotImplementedError

    def write_reply(self, values: Flat) -> None:
        """Like `write`, for the reply to that push."""
        raise NotImplementedError

    def hold_base(self, base: Flat) -> None:
        """Makes sure that the device has its part of the base."""
        raise NotImplementedError

    def continue_ahead(self) -> None:
        """Makes the next `subtract` prepare for `merge_reply`, as `Buffers.take_corrected_step` does."""
        raise NotImplementedError

    def merge_reply(self, values: Flat, sent: Flat, local_weight: float | None) -> None:
        """The twin of `Buffers.merge_reply`. Without a weight, it adds the change since `sent`."""
        raise NotImplementedError

    def restore(self, values: Flat, base: Flat, sent: Flat) -> None:
        """Brings those buffers up to date. No push may be in progress."""
        raise NotImplementedError


def joined(places: Iterable[slice]) -> list[slice]:
    """Returns ascending places with their neighbors joined."""
    spans: list[slice] = []
    for place in places:
        is_adjacent = bool(spans) and spans[-1].stop == place.start
        spans.append(slice(spans.pop().start, place.stop) if is_adjacent else place)
    return spans


def resized(name: str) -> Exception:
    """Returns the error for a tensor that no longer fits its place."""
    return refused(f"the shape of {name} has changed", hint="resize tensors before training begins")
