"""Keeps buffers, such as BatchNorm's running statistics, identical on all workers."""

from collections.abc import Collection

import numpy as np

from .._state import _tree
from .._state._layout import FlatLayout
from .._state._replica import Kind, Replica, host_checksums
from .._windlass import Client
from .peers import Peers


class Statistics:
    """A replica's buffers. Running statistics are averaged, others copied, and constant ones never sent."""

    def __init__(self, client: Client, peers: Peers, replica: Replica) -> None:
        self._client, self._peers, self._replica = client, peers, replica
        kinds = replica.kinds()
        self._names = [name for name, kind in kinds.items() if kind in (Kind.STATISTIC, Kind.EXACT)]
        self._floats = set(replica.blended_buffers())
        # The buffers that no worker has changed so far.
        self._constant = self._contents(self._names)

    def average(self, weight: float) -> None:
        """Averages statistics by weight. Other buffers become those of the first worker with a real batch."""
        while self._names:
            now = self._contents(self._constant)
            changed = [i for i, name in enumerate(self._names) if now.get(name) != self._constant.get(name)]
            moving = self._replica.read([name for name in self._names if name not in self._constant])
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
            if any(is_real for is_real, *_ in notes.values()):
                self._replica.write(dict(zip(floats, layout.views(mean), strict=True)))
            if len({digest for *_, digest in notes.values()}) > 1:
                source = next((rank for rank, (is_real, *_) in notes.items() if is_real), None)
                self._replica.write(self._peers.broadcast(exact.copy, "copying buffers", source))
            return

    def _contents(self, names: Collection[str]) -> dict[str, str]:
        """Returns the cheapest checksums of these buffers."""
        if self._replica.is_on_host:
            return host_checksums(self._replica.read(names))
        return self._replica.checksums(names)
