"""Keeps buffers, such as BatchNorm's running statistics, identical on all workers."""

import numpy as np

from .._state import _tree
from .._state._layout import FlatLayout
from .._state._replica import Kind, Replica
from .._windlass import Client
from .peers import Peers


class Statistics:
    """Averages the floating-point buffers that training changes. Constant ones are never sent."""

    def __init__(self, client: Client, peers: Peers, replica: Replica) -> None:
        self._client, self._peers, self._replica = client, peers, replica
        kinds = replica.kinds()
        self._names = [name for name, kind in kinds.items() if kind in (Kind.STATISTIC, Kind.EXACT)]
        self._floats = {name for name in self._names if kinds[name] is Kind.STATISTIC}
        # Copies of the buffers that no worker has changed so far.
        self._constant = {name: array.copy() for name, array in replica.read(self._names).items()}

    def average(self, weight: float) -> None:
        """Averages floats by weight. Integers become those of the first worker that had a real batch."""
        while self._names:
            buffers = self._replica.read(self._names)
            changed = [i for i, name in enumerate(self._names) if self._has_changed(name, buffers[name])]
            moving = {name: array for name, array in buffers.items() if name not in self._constant}
            floats = {name: array for name, array in moving.items() if name in self._floats}
            exact = {name: array for name, array in moving.items() if name not in floats}
            layout = FlatLayout(floats.values())
            own, mean = np.empty((2, layout.size), np.float32)
            layout.pack(floats.values(), own)
            note = _tree.dumps((weight > 0, changed, _tree.digest(exact.values())))
            result = self._client.reduce([own], mean, weight, "averaging buffers", note)
            notes = {rank: _tree.loads(note) for rank, note in self._peers.receive(result).items()}
            if newly_moving := {self._names[i] for _, changed, _ in notes.values() for i in changed}:
                self._constant = {n: a for n, a in self._constant.items() if n not in newly_moving}
                continue
            self._replica.write(dict(zip(floats, layout.views(mean), strict=True)))
            if len({digest for *_, digest in notes.values()}) > 1:
                source = next((rank for rank, (is_real, *_) in notes.items() if is_real), None)
                self._replica.write(self._peers.broadcast(exact.copy, "copying buffers", source))
            return

    def _has_changed(self, name: str, array: np.ndarray) -> bool:
        return name in self._constant and not np.array_equal(
            np.asarray(_tree.bytes_of(array)), np.asarray(_tree.bytes_of(self._constant[name]))
        )
