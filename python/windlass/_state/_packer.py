"""Copies tensors of a replica to and from their places in a flat buffer."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from .._errors import refused
from .._windlass import LookAhead
from . import _tree
from ._layout import Flat, FlatLayout, flatten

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

    def on_device(self, copies: int, workers: int) -> "Packer":
        """Returns a packer that subtracts on the tensors' device, if this many workers have room there.

        Each of them needs this many copies of the tensors.
        """
        return self

    def forget_base(self) -> None:
        """Called when the next `subtract` has another base."""

    def allocate(self) -> Flat | None:
        """Returns an uninitialized buffer that the device reaches without a further copy, if there is one."""
        return None

    def wait(self) -> None:
        """Waits until `write` has read its buffer."""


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
