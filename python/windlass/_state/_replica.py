"""Defines what the strategies need to know about a worker's copy of the model."""

import abc
import contextlib
import enum
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from .._windlass import checksum
from . import _tree
from ._layout import FlatLayout
from ._measures import is_finite, summarize
from ._packer import Packer
from ._tables import Tables

Named = dict[str, NDArray[Any]]
# A float, or a scalar on a GPU. It supports arithmetic, and `float` waits for the device.
Loss = Any
# The shapes of a model's trainable parameters, and a hash of their elements.
Identity = tuple[list[tuple[int, ...]], str]

# A large model is read in parts of about this size, which bounds the extra memory.
_PART_BYTES = 64 << 20


class Kind(enum.Enum):
    """How a tensor is kept consistent between workers."""

    PARAMETER = enum.auto()
    # A floating-point parameter that is not trained at the moment.
    FROZEN = enum.auto()
    # A floating-point buffer. It is averaged, and never passes through a server optimizer.
    STATISTIC = enum.auto()
    # Integers, random keys and masks. All workers start with those of rank 0.
    EXACT = enum.auto()


class HostBytes(NamedTuple):
    """The memory that a worker is certain to need, without that on a GPU."""

    # Its parameters and buffers.
    now: int = 0
    # The gradients and the optimizer state that training adds.
    added: int = 0
    # The optimizer state on any device, which the servers hold for a checkpoint.
    saved: int = 0


class Replica(abc.ABC):
    """A framework's model, as named NumPy arrays. Tensors are looked up on every call.

    On a GPU, `read` waits for the device and copies. The methods that only describe tensors avoid that.
    """

    # Whether `read` is cheaper than `checksums`.
    is_on_host = True
    # Whether some tensors have less precision than float32, so that `write` rounds.
    rounds_parameters = False
    # Whether the script keeps its own arrays, and sees what `write` has written only at the end of a step.
    is_copy = False
    # Whether each step reports the mean loss of its epoch so far, instead of its own.
    has_running_loss = False
    # The embedding tables, whose rows are not among the tensors.
    tables = Tables({})
    # The tensors that stay with this worker. They can be read and written, and the model file has them, but
    # `kinds` and `outline` omit them, so no exchange can include them.
    local: Sequence[str] = ()
    # Whether a restarted script can be given empty epochs until it reaches its position. A trainer cannot.
    skips_batches = True
    # At a site, the study's name for each tensor and each key of the model file, in the study's order.
    study_names: Mapping[str, str] = {}

    @abc.abstractmethod
    def _all_kinds(self) -> dict[str, Kind]:
        """Like `kinds`, but may include local tensors."""

    def kinds(self) -> dict[str, Kind]:
        """Returns the name and the current kind of every shared tensor, in the same order on all workers."""
        kinds, local = self._all_kinds(), set(self.local)
        return {name: kind for name, kind in kinds.items() if name not in local} if local else kinds

    @abc.abstractmethod
    def read(self, names: Collection[str]) -> Named:
        """Returns these tensors in this order, possibly without a copy. bfloat16 becomes float32."""

    @abc.abstractmethod
    def write(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        """Copies the arrays into the tensors of these names, which keep their dtypes."""

    def packer(self, layout: FlatLayout, indices: Mapping[str, int]) -> Packer:
        """Returns what reads and writes the same tensors in every step."""
        return Packer(self, layout, indices)

    def suspects(self, names: list[str]) -> Callable[[], Collection[str]]:
        """Returns a cheap function that names the tensors that may have changed since its last call."""
        return lambda: names

    def trained_names(self) -> list[str]:
        """Returns the shared parameters that are being trained."""
        return self.names_of(Kind.PARAMETER)

    def trained_among(self, names: Collection[str]) -> list[str]:
        """Returns those of these parameters that are being trained."""
        return list(filter(names.__contains__, self.trained_names()))

    def host_bytes(self, runs_optimizer: bool) -> HostBytes:
        """Returns the memory that training needs, as far as it is known."""
        return HostBytes()

    def wait_for_steps(self) -> None:  # noqa: B027, optional
        """Waits for asynchronous steps, so that their collectives precede the next one."""

    def take_sample(self) -> None:  # noqa: B027, optional
        """Remembers a few elements of the parameters. This must be cheap enough for every step."""

    def differs_from_sample(self) -> bool:
        """Whether most of those elements have changed since."""
        return False

    def has_weight_copies(self) -> bool:
        """Whether an optimizer derives the parameters from a copy of its own, which `write` moves along."""
        return False

    def blended_buffers(self) -> list[str]:
        """Returns the buffers of which a mean over the workers makes sense."""
        return self.names_of(Kind.STATISTIC)

    def study_name(self, name: str) -> str:
        """Returns the name under which the servers and their model files know a tensor."""
        return self.study_names.get(name, name)

    def with_own_names(self, arrays: Named) -> Named:
        """Undoes `study_name`."""
        own = {theirs: name for name, theirs in self.study_names.items()}
        return {own.get(name, name): array for name, array in arrays.items()}

    def read_all(self) -> Named:
        """Returns every shared tensor."""
        return self.read(self.kinds())

    def copy(self, names: Collection[str]) -> Named:
        """Like `read`, but the arrays stay as they are when the tensors change."""
        return {name: array.copy() for name, array in self.read(names).items()}

    def read_each(self, names: Collection[str]) -> Iterator[NDArray[Any]]:
        """Yields these tensors, without holding all of them in host memory at once."""
        for part in in_parts(self.outline(), names):
            yield from self.read(part).values()

    def caching_reads(self) -> contextlib.AbstractContextManager[None]:
        """Promises that only `write` changes tensors within a block, so that one download is enough."""
        return contextlib.nullcontext()

    def names_of(self, *kinds: Kind) -> list[str]:
        """Returns the tensors of these kinds."""
        return [name for name, kind in self.kinds().items() if kind in kinds]

    def outline(self) -> Named:
        """Returns arrays with the shapes and dtypes of `read_all`, and with any contents."""
        return self.read_all()

    def dtypes(self) -> dict[str, str]:
        """Returns the name of the type in which the framework stores each shared tensor."""
        return {name: array.dtype.name for name, array in self.outline().items()}

    def digest(self) -> str:
        """Returns the hash of all tensors that checkpoints store. This reads them."""
        return _tree.digest(self.read_each(self.kinds()))

    def checksums(self, names: Collection[str]) -> dict[str, str]:
        """Returns a hash of each tensor, which is the same on any device, but not in every version."""
        return host_checksums(self.read(names))

    def changed(self, checksums: Mapping[str, str]) -> list[str]:
        """Returns the tensors that no longer have these checksums."""
        return [name for name, now in self.checksums(checksums).items() if now != checksums[name]]

    def identity(self) -> Identity:
        """Returns what shows whether two runs start from the same model."""
        names, outline = self.names_of(Kind.PARAMETER), self.outline()
        return [outline[name].shape for name in names], _tree.digest(self.checksums(names).values())

    def summaries(self, names: Collection[str]) -> NDArray[np.float64]:
        """Returns a row for each tensor, with its sum, its norm and its number of elements."""
        return np.array(list(map(summarize, self.read(names).values()))).reshape(-1, 3)

    def non_finite(self, names: Collection[str]) -> list[str]:
        """Returns those of these tensors that contain NaN or infinity."""
        return [name for name, array in self.read(names).items() if not is_finite(array)]

    def as_stored(self, written: Mapping[str, NDArray[Any]]) -> Named:
        """Returns what `read` would for arrays that have just been written, which may have rounded them."""
        return self.read(written)

    def saved_outline(self) -> Named:
        """Like `outline`, for the contents of the model file."""
        return self.outline() | self.read(self.local)

    def read_saved(self, keys: Collection[str]) -> Named:
        """Like `read`, for the contents of the model file."""
        return self.read(keys)

    def saved_names(self) -> dict[str, str]:
        """Returns the name of the tensor behind each key of the model file, where `read` knows it."""
        return {name: name for name in self._all_kinds()}

    def local_keys(self) -> dict[str, str]:
        """Like `saved_names`, for the local tensors."""
        local = set(self.local)
        return {key: name for key, name in self.saved_names().items() if name in local} if local else {}

    def shared_state(self) -> Any:
        """Returns what a restart needs besides the tensors, such as optimizer state, for `_tree.dumps`.

        When gradients are averaged, this is the same on all workers, and only one copy is saved.
        """
        return None

    def load_shared_state(self, state: Any, missed_steps: int) -> None:  # noqa: B027, optional
        """Restores `shared_state`, which was captured `missed_steps` steps before the position resumed at.

        Raises:
            TypeError: If the state does not fit the script's objects.
        """

    def can_rewind(self, state: Any, replays_epochs: bool) -> bool:
        """Whether `rewind_shared_state` is possible, given whether skipped epochs run again."""
        return False

    def rewind_shared_state(self, state: Any, steps: int) -> None:  # noqa: B027, optional
        """Restores `shared_state` for a script that resumes at an earlier step than it was captured at."""

    def expect_skipped_steps(self) -> None:  # noqa: B027, optional
        """Prepares for a restarted script, which runs its loops without the steps that it has taken."""

    def own_state(self) -> Any:
        """Like `shared_state`, for what differs between workers. Global generators are saved anyway."""
        return None

    def load_own_state(self, state: Any) -> None:  # noqa: B027, optional
        """Restores `own_state`. This is skipped if the number of workers has changed."""

    def load_released_state(self, file: Path, steps: int) -> None:  # noqa: B027, optional
        """Resumes after this many steps of a run of plan format 3, whose optimizer state is in `file`."""


def host_checksums(arrays: Named) -> dict[str, str]:
    """Returns a hash of each array, faster than they could be copied."""
    return {name: hex(checksum(np.asarray(_tree.bytes_of(array)))) for name, array in arrays.items()}


def in_parts(outline: Named, names: Collection[str]) -> Iterator[list[str]]:
    """Splits the names, in their order, into parts that are small enough to hold in host memory."""
    part: list[str] = []
    size = 0
    for name in names:
        part.append(name)
        size += outline[name].nbytes
        if size >= _PART_BYTES:
            yield part
            part, size = [], 0
    if part:
        yield part
