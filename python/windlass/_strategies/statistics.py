"""Keeps buffers, such as BatchNorm's running statistics, identical on all workers."""

import functools

import numpy as np

from .._state import _tree
from .._state._layout import FlatLayout
from .._state._packer import Packer
from .._state._replica import Kind, Replica
from .._state._unchanged import Unchanged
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
        self._constant = Unchanged(replica, self._names)
        self._find_moving()

    def average(self, weight: float) -> None:
        """Averages statistics by weight. Other buffers become those of the first worker with a real batch."""
        while self._names:
            edited = set(self._constant.edited(is_every_step=True))
            changed = [index for index, name in enumerate(self._names) if name in edited] if edited else []
            own, mean = np.empty((2, self._size), np.float32)
            note = _tree.dumps((weight > 0, changed, self._copied.digest()))
            result = self._client.reduce(
                [self._averaged.read_into(own)], mean, weight, "averaging buffers", note
            )
            notes = {rank: _tree.loads(note) for rank, note in self._peers.receive(result).items()}
            if self._constant.remove(self._names[i] for _, changed, _ in notes.values() for i in changed):
                self._find_moving()
                continue
            if any(is_real for is_real, *_ in notes.values()):
                self._averaged.write(mean)
            if len({digest for *_, digest in notes.values()}) > 1:
                source = next((rank for rank, (is_real, *_) in notes.items() if is_real), None)
                read = functools.partial(self._replica.read, self._copied.indices)
                self._replica.write(self._peers.broadcast(read, "copying buffers", source))
            return

    def _find_moving(self) -> None:
        moving = [name for name in self._names if name not in self._constant.checksums]
        self._averaged = self._packer([name for name in moving if name in self._floats])
        self._copied = self._packer([name for name in moving if name not in self._floats])
        self._size = sum(span.stop - span.start for span in self._averaged.spans)

    def _packer(self, names: list[str]) -> Packer:
        outline = self._replica.outline() if names else {}
        layout = FlatLayout(outline[name] for name in names)
        return self._replica.packer(layout, {name: index for index, name in enumerate(names)})
