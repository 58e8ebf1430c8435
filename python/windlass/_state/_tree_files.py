"""Stores trees in files that several workers share."""

import contextlib
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from .._errors import refused
from . import _tree
from ._files import write_atomically


class TreeFiles:
    """A directory of files that are replaced atomically. It is created by the first write."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def _numbers(self, directory: str) -> list[int]:
        with contextlib.suppress(FileNotFoundError):
            names = os.listdir(os.path.join(self.directory, directory))
            return sorted(int(name) for name in names if name.isdecimal())
        return []

    def _read(self, name: str) -> Any:
        path = self.directory / name
        try:
            return _tree.loads(path.read_bytes())
        except FileNotFoundError:
            return None
        except ValueError as error:
            raise refused(
                f"cannot read {path}: {error}", hint="start a new run with `--init-from`"
            ) from error

    def _write(self, name: str, tree: Any) -> None:
        self._write_bytes(name, _tree.dumps(tree))

    def _write_bytes(self, name: str, data: bytes | memoryview, is_durable: bool = True) -> None:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, [data], is_durable)

    def _remove(self, names: Iterable[str]) -> None:
        for name in names:
            (self.directory / name).unlink(missing_ok=True)


class StateVersions(TreeFiles):
    """The numbered versions of each federated client's state, to any of which the run may roll back."""

    def __init__(self, directory: Path, is_valid: Callable[[int, int], bool] = lambda *_: True) -> None:
        """`is_valid` takes a client and a version, and says whether its update has counted."""
        super().__init__(directory)
        self._is_valid = is_valid

    def clients(self) -> list[int]:
        """Returns the clients that have saved a state."""
        return self._numbers("")

    def versions(self, client: int) -> list[int]:
        """Returns a client's versions, the newest first."""
        return self._numbers(str(client))[::-1]

    def read(self, client: int, before: int) -> dict[str, Any]:
        """Returns the newest valid version before this one, or else an empty state."""
        version = self._newest_valid(client, before)
        return {} if version is None else self._read(f"{client}/{version}") or {}

    def write(self, client: int, version: int, serialized: bytes) -> None:
        self._write_bytes(f"{client}/{version}", serialized)

    def rewind(self, client: int, version: int) -> None:
        """Removes this version and all later ones."""
        self._remove(f"{client}/{saved}" for saved in self.versions(client) if saved >= version)

    def prune(self, client: int, earliest: int) -> None:
        """Removes the versions that `read` does not need for `earliest` or anything later."""
        needed = self._newest_valid(client, earliest)
        self._remove(f"{client}/{saved}" for saved in self.versions(client) if needed != saved < earliest)

    def _newest_valid(self, client: int, before: int) -> int | None:
        return next((v for v in self.versions(client) if v < before and self._is_valid(client, v)), None)
