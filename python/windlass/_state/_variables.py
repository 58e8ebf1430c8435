"""Chooses the tensors that the servers store, and converts between those and a replica."""

import hashlib
from collections.abc import Collection, Iterator

import numpy as np

from .._errors import refused
from . import _tree
from ._conventions import conventions
from ._layout import Flat, FlatLayout, flatten
from ._replica import Kind, Named, Replica

# The servers store frozen parameters, so that a script can unfreeze them, unless there are more than these.
FROZEN_MAX = 50_000_000


class Variables:
    """The part of a model that the servers store as float32."""

    def __init__(self, replica: Replica, share: str) -> None:
        kinds, arrays = replica.kinds(), replica.outline()
        kinds = {name: kinds[name] for name in (*replica.study_names, *kinds) if name in kinds}
        frozen = [name for name, kind in kinds.items() if kind is Kind.FROZEN]
        # These are neither variables nor part of the saved state. Every worker loads them by itself.
        self.omitted = set(frozen) if conventions.omits_all_frozen else large_frozen(replica)
        skipped = set(frozen) if share == "gradients" else self.omitted
        self.names = [
            name
            for name, kind in kinds.items()
            if kind is not Kind.EXACT and name not in skipped
            if arrays[name].size or conventions.stores_empty_tensors
        ]
        if not self.names:
            raise refused("there are no parameters to train", hint="pass at least one floating-point tensor")
        self.statistics = [name for name in self.names if kinds[name] is Kind.STATISTIC]
        self.layout = FlatLayout(arrays[name] for name in self.names)
        self.places = dict(zip(self.names, self.layout.slices, strict=True))
        dtypes = replica.dtypes()
        # The name of each variable's type.
        self.dtypes = [dtypes[name] for name in self.names]
        self.declared = list(zip(map(replica.study_name, self.names), self.layout.shapes, strict=True))

    def empty(self) -> Flat:
        """Returns an uninitialized buffer."""
        return np.empty(self.layout.size, np.float32)

    def pieces(self, replica: Replica) -> list[Flat]:
        """Returns the replica's variables as one flat array each, without a copy if possible."""
        return self.some_pieces(replica.read(self.names))

    def some_pieces(self, arrays: Named) -> list[Flat]:
        """Like `pieces`, with these arrays. The client omits the other variables, whose pieces are empty."""
        return [flatten(arrays[name]) if name in arrays else np.empty(0, np.float32) for name in self.names]

    def exact_names(self, replica: Replica, *kinds: Kind) -> list[str]:
        """Returns the variables of these kinds that the servers hold exactly."""
        names = [name for name in replica.names_of(*kinds) if name in self.places]
        outline = replica.outline() if names else {}
        return [name for name in names if _fits_float32(outline[name])]

    def views(self, flat: Flat, without: Collection[str] = ()) -> Named:
        """Returns the variables in a buffer by name."""
        pairs = zip(self.names, self.layout.views(flat), strict=True)
        return {name: view for name, view in pairs if name not in without}

    def remainder(self, replica: Replica) -> Named:
        """Returns the tensors that the servers' variables do not hold exactly."""
        names = [
            name
            for name, like in replica.outline().items()
            if name not in self.omitted and (name not in self.places or not _fits_float32(like))
        ]
        return replica.read(names)

    def digests(self, replica: Replica) -> tuple[str, str]:
        """Returns `Replica.digest`, and a hash of the omitted tensors or "". This reads each tensor once."""
        names, omitted = replica.kinds(), hashlib.blake2b(digest_size=8)

        def arrays() -> Iterator[np.ndarray]:
            for name, array in zip(names, replica.read_each(names), strict=True):
                if name in self.omitted:
                    omitted.update(_tree.bytes_of(array))
                yield array

        return _tree.digest(arrays()), omitted.hexdigest() if self.omitted else ""


def large_frozen(replica: Replica) -> set[str]:
    """Returns the frozen parameters if they are too many for the servers, and otherwise none."""
    frozen = set(replica.names_of(Kind.FROZEN))
    outline = replica.outline() if frozen else {}
    return frozen if sum(outline[name].size for name in frozen) > FROZEN_MAX else set()


def _fits_float32(array: np.ndarray) -> bool:
    return np.can_cast(array.dtype, np.complex64 if array.dtype.kind == "c" else np.float32)
