"""Classifies paths, and what a call does to them."""

import enum
import os
import re
import site
import sys
from pathlib import Path
from typing import Protocol

# Libraries keep what all processes share in the directories that such variables name.
_CACHE_VARIABLE = re.compile(r".*_CACHE(_DIR|_HOME)?|(HF|TORCH|KERAS)_HOME")
_SYSTEM = ("/dev", "/proc", "/sys", "/etc", "/lib", "/usr/lib", "/usr/lib64", "/usr/share", "/usr/local/cuda")
# Libraries create these themselves, and use them from other processes.
_LIBRARY_NAME = re.compile(r"__pycache__|wandb|torchinductor_.*")
_NETWORK_FILE_SYSTEM = re.compile(r"nfs.*|cifs|smb.*|lustre|gpfs|beegfs|ceph|wekafs|panfs|9p|virtiofs|fuse.*")


class Access(enum.Enum):
    """What a call does to the entry that a path names."""

    # Reads only the metadata, or the target of a link.
    LOOK = enum.auto()
    READ = enum.auto()
    # Fails if the entry exists.
    CREATE = enum.auto()
    OVERWRITE = enum.auto()
    APPEND = enum.auto()
    # Changes a part of the content.
    EDIT = enum.auto()
    # Changes only the metadata.
    TOUCH = enum.auto()
    REMOVE = enum.auto()

    @property
    def changes(self) -> bool:
        """Whether the call may change the file system."""
        return self not in (Access.LOOK, Access.READ)

    @staticmethod
    def of_flags(flags: int) -> "Access":
        """Returns what `os.open` does with these flags."""
        if flags & os.O_CREAT and flags & os.O_EXCL:
            return Access.CREATE
        if flags & os.O_TRUNC:
            return Access.OVERWRITE
        if flags & os.O_APPEND:
            return Access.APPEND
        return Access.EDIT if flags & (os.O_ACCMODE | os.O_CREAT) else Access.READ


class Files(Protocol):
    """Decides which files a worker's calls really use. All paths are absolute."""

    def locate(self, path: str, access: Access, follows: bool) -> str:
        """Returns the path for one call, and prepares it. `follows` is whether a final link is followed."""

    def locate_move(self, source: str, target: str) -> tuple[str, str]:
        """Like `locate`, for renaming."""


class SharedPaths:
    """The paths that are not results of the script, so that all workers use the real ones."""

    def __init__(self, run: Path, scratch: Path) -> None:
        work, home = f"{os.getcwd()}/", os.path.expanduser("~")
        caches = [path for name, path in os.environ.items() if _CACHE_VARIABLE.fullmatch(name) and path]
        programs = [path for path in os.get_exec_path() if path.endswith("bin")]
        system = [*_SYSTEM, *programs, sys.prefix, sys.base_prefix, site.USER_SITE or sys.prefix]
        hidden = {f"{home}/.", f"{os.path.realpath(home)}/."}
        self._caches = tuple(p for p in {*_prefixes(*caches), *hidden} if not work.startswith(p))
        others = [p for p in _prefixes(*system) if not work.startswith(p)]
        self._prefixes = (*self._caches, *others, *_prefixes(run, scratch))
        self._system = tuple(others)
        self._above_system = {str(parent) for path in others for parent in Path(path).parents}
        self._results = _prefixes(run / "output")
        # What `tempfile` has created in each temporary directory. No other worker knows these names.
        self._unique: dict[str, set[str]] = {}

    def __contains__(self, path: str) -> bool:
        path += "/"
        if path.startswith(self._prefixes) and not path.startswith(self._results):
            return True
        unique = list(self._unique.items())
        return any(path.removeprefix(directory).partition("/")[0] in names for directory, names in unique)

    def leads_to_system(self, path: str) -> bool:
        """Whether this is a path of the system or of a library, or a directory above those."""
        return path in self._above_system or ".." not in path and f"{path}/".startswith(self._system)

    def is_cache(self, path: str) -> bool:
        """Whether libraries put their downloads here."""
        return path.startswith(self._caches)

    def add_temporary(self, directory: str, name: str) -> None:
        """Adds an entry of the temporary directory."""
        for prefix in _prefixes(directory):
            self._unique.setdefault(prefix, set()).add(name)


def _prefixes(*paths: str | Path) -> tuple[str, ...]:
    forms = (form(path) for path in paths for form in (os.path.abspath, os.path.realpath))
    return tuple({f"{path.rstrip('/')}/" for path in forms})


def belongs_to_library(name: str) -> bool:
    """Whether an entry with this name is shared, wherever it is."""
    return _LIBRARY_NAME.fullmatch(name) is not None


def is_on_network(path: str) -> bool:
    """Whether other nodes may see this real path. That is assumed if the system does not tell."""
    try:
        mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    except OSError:
        return True
    kinds = {point: kind for _, point, kind, *_ in mounts if Path(path).is_relative_to(point)}
    return not kinds or _NETWORK_FILE_SYSTEM.fullmatch(kinds[max(kinds, key=len)]) is not None


def status_of(path: str) -> os.stat_result | None:
    """Returns `os.lstat`, or None if there is no such entry."""
    try:
        return os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None


def write_placeholder(path: str, like: os.stat_result) -> None:
    """Creates a file with this metadata that takes no space."""
    with open(path, "xb") as file:
        file.truncate(like.st_size)
    os.chmod(path, like.st_mode & 0o7777)
    os.utime(path, ns=(like.st_atime_ns, like.st_mtime_ns))
