"""Exchanges values among the workers of a run that averages gradients."""

import functools
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._errors import refused
from .._runtime._connection import Connection
from .._state import _tree
from .._state._replica import Replica, in_parts
from .store import weighted, weighted_mean

# The requests that come with the result of a collective.
EVALUATE, CHECKPOINT, STOP = 1, 2, 4


class Peers:
    """The workers that take part in collectives. A worker that has finished its training does not."""

    def __init__(self, connection: Connection) -> None:
        self._client, self.rank = connection.client, connection.launcher.rank
        self.ranks = list(range(connection.launcher.size))
        self.signals = 0

    @property
    def is_leader(self) -> bool:
        """Whether this is the lowest rank that is still training."""
        return self.rank == self.ranks[0]

    def receive(self, result: tuple[list[bytes | None], int]) -> dict[int, bytes]:
        """Records the result of a collective, and returns its messages by rank."""
        messages = {rank: message for rank, message in enumerate(result[0]) if message is not None}
        self.ranks, self.signals = list(messages), result[1]
        return messages

    def gather(self, tree: Any, activity: str, receiver: int | None = None) -> dict[int, Any]:
        """Returns the tree of each rank. With `receiver`, the other ranks get nothing."""
        receivers = None if receiver is None else [receiver]
        messages = self.receive(self._client.gather(_tree.dumps(tree), activity, receivers))
        return {rank: _tree.loads(message) for rank, message in messages.items() if message}

    def broadcast(self, make: Callable[[], Any], activity: str, source: int | None = None) -> Any:
        """Returns what `make` returns on the source, which is the leader by default."""
        while True:
            sender = self.ranks[0] if source is None else source
            data = _tree.dumps(make()) if sender == self.rank else b""
            others = [rank for rank in self.ranks if rank != sender] or None
            messages = self.receive(self._client.gather(data, activity, others))
            # Otherwise the leader has just finished, and the next rank takes its place.
            if sender in messages:
                return _tree.loads(data or messages[sender])

    def mean(self, value: NDArray[np.float64], weight: float) -> NDArray[np.float64]:
        """Returns the weighted mean in float64."""
        result = self._client.gather(weighted(value, weight), "calling windlass.mean()")
        return weighted_mean(list(self.receive(result).values()), value)

    def copy_model(self, replica: Replica, source: int | None = None) -> bool:
        """Gives every worker the tensors of the source. Returns whether any worker's were different."""
        outline = replica.outline()
        own = {name: (outline[name].shape, checksum) for name, checksum in replica.checksums(outline).items()}
        found = self.gather(own, "comparing models")
        source = self.ranks[0] if source is None else source
        for rank, other in found.items():
            _check_shapes((source, found[source]), (rank, other))
        names = [name for name in own if any(other[name] != found[source][name] for other in found.values())]
        for part in in_parts(outline, names):
            replica.write(self.broadcast(functools.partial(replica.read, part), "copying the model", source))
        return bool(names)


def _check_shapes(*models: tuple[int, dict[str, Any]]) -> None:
    described = [
        [f"{name} of shape {list(shape)}" for name, (shape, _) in model.items()] for _, model in models
    ]
    first, second = ([*tensors, "no more tensors"] for tensors in described)
    for one, other in zip(first, second, strict=False):
        if one != other:
            raise refused(
                f"the model differs between workers: worker {models[0][0]} has {one}, but worker "
                f"{models[1][0]} has {other}",
                hint="build the same model on every worker",
            )
