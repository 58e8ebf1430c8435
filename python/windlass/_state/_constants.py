"""Keeps variables out of the exchange, and out of host memory, for as long as they do not change."""

import contextlib
import itertools
import mmap
import os
import tempfile
import weakref
from collections.abc import Collection, Iterable
from pathlib import Path

import numpy as np

from ._layout import Flat
from ._packer import joined
from ._replica import Named, Replica
from ._unchanged import Unchanged
from ._variables import Variables

# Smaller constants are not worth a file.
_IN_MEMORY_BYTES_MAX = 1 << 20


class Constants:
    """The variables that neither the script nor the servers have changed. All others are *moving*.

    The first update of a variable is relative to the contents that it had as a constant. Those are kept in a
    temporary file that every flat buffer maps, so a buffer takes memory only where it is used.
    """

    def __init__(
        self, variables: Variables, replica: Replica, contents: dict[str, Flat], directory: Path
    ) -> None:
        """Takes the contents that the replica has now for each constant."""
        self._variables, self._replica = variables, replica
        self._unchanged = Unchanged(replica, contents)
        self._file: int | None = None
        if sum(flat.nbytes for flat in contents.values()) > _IN_MEMORY_BYTES_MAX:
            with contextlib.suppress(OSError):
                self._save(contents, directory)
        self._in_memory = {name: flat.copy() for name, flat in contents.items() if self._file is None}
        # A flat buffer for pushes, which stays zero for the constants.
        self.update = np.zeros(variables.layout.size, np.float32) if self._file is None else self._map(-1)
        self._spares: list[Flat] = []
        self._find_moving()

    @property
    def checksums(self) -> dict[str, str]:
        """The checksum of each constant."""
        return self._unchanged.checksums

    @property
    def is_mapped(self) -> bool:
        """Whether the buffers map a file."""
        return self._file is not None

    def release(self, names: Iterable[str]) -> None:
        """Makes these variables moving ones."""
        if self._unchanged.remove(names):
            self._find_moving()

    def release_edited(self, is_every_step: bool = False) -> None:
        """Releases those of `Unchanged.edited`."""
        self.release(self._unchanged.edited(is_every_step))

    def release_received(self, are_constant: list[bool]) -> None:
        """Releases the constants that the servers have changed, given the client's flag for each variable."""
        self.release(self.checksums.keys() - itertools.compress(self._variables.names, are_constant))

    def buffer(self, moving: Flat | None = None) -> Flat:
        """Returns a new flat buffer with the constants, and optionally the moving variables of another."""
        flat = self._variables.empty() if self._file is None else self._map(self._file)
        for name, contents in self._in_memory.items():
            flat[self._variables.places[name]] = contents
        if moving is not None:
            for span in self.spans:
                flat[span] = moving[span]
        return flat

    def spare(self, in_use: Flat | None = None) -> Flat:
        """Like `buffer`, but reuses one of an earlier call, because new memory is slow to touch."""
        if all(spare is in_use for spare in self._spares):
            self._spares.append(self.buffer())
        return next(spare for spare in self._spares if spare is not in_use)

    def views(self, flat: Flat, without: Collection[str] = ()) -> Named:
        """Returns the moving variables in a buffer by name."""
        return self._variables.views(flat, without={*self.checksums, *without})

    def pack(self, into: Flat, arrays: Named | None = None) -> Flat:
        """Copies these arrays, or else the replica's moving variables, into a buffer, and returns that."""
        views = self.views(into)
        for name, array in (self._replica.read(views) if arrays is None else arrays).items():
            views[name][...] = array.reshape(views[name].shape)
        return into

    def _find_moving(self) -> None:
        # The place of each moving variable, and the same places with neighbors joined.
        self.moving = {n: place for n, place in self._variables.places.items() if n not in self.checksums}
        self.spans = joined(self.moving.values())

    def _save(self, contents: dict[str, Flat], directory: Path) -> None:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.truncate(4 * self._variables.layout.size)
            for name, flat in contents.items():
                file.seek(4 * self._variables.places[name].start)
                file.write(flat.data)
            file.flush()
            # Some file systems cannot map files.
            self._map(file.fileno())
            self._file = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._file).atexit = False

    def _map(self, file: int) -> Flat:
        """Returns a private copy of a file, or zeros for -1."""
        memory = mmap.mmap(file, 4 * self._variables.layout.size, access=mmap.ACCESS_COPY)
        # With huge pages, a small adapter would commit the memory of the layers around it.
        with contextlib.suppress(AttributeError, OSError):
            memory.madvise(mmap.MADV_NOHUGEPAGE)
        return np.frombuffer(memory, np.float32)
