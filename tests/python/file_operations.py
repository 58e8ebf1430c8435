"""Seeded sequences of file operations, whose outcomes must be the same on every worker as in plain Python."""

import glob
import os
import random
import shutil
import stat
import tarfile
import tempfile
from pathlib import Path

NAMES = [
    "a",
    "b",
    "old",
    "dir",
    "link",
    "dir/a",
    "dir/old",
    "dir/sub",
    "dir/sub/a",
    "a/b",
    "b/old",
    "link/old",
]
ODD_NAMES = ["dir/../a", "dir/", "a/", "dir/.", "./b", "dir//sub/../old", ".hidden", "dir/.hidden/a"]


def create_tree(root):
    """Creates the files that a sequence starts from."""
    (root / "dir/sub").mkdir(parents=True)
    for name in "old", "dir/old", "dir/sub/a":
        (root / name).write_text(f"earlier {name}")
    (root / "link").symlink_to("dir")


def contents(root):
    """Returns everything below a directory."""
    found = {}
    for directory, directories, files in os.walk(root):
        for path in (Path(directory, name) for name in directories + files):
            value = f"-> {path.readlink()}" if path.is_symlink() else None
            if value is None and path.is_file():
                value = f"{stat.S_IMODE(path.stat().st_mode):o} {path.read_text()}"
            found[str(path.relative_to(root))] = value
    return dict(sorted(found.items()))


def write(path, mode, text):
    with open(path, mode) as file:
        file.write(text)
        if "+" in mode:
            file.seek(0)
            return file.name, file.read()


def describe(status):
    return stat.filemode(status.st_mode), None if stat.S_ISDIR(status.st_mode) else status.st_size


def scan(path):
    with os.scandir(path) as entries:
        return sorted((e.name, e.path, e.is_dir(), e.is_file(), e.is_symlink()) for e in entries)


def save_atomically(path, text):
    with tempfile.NamedTemporaryFile("w", dir=os.path.dirname(path), delete=False) as file:
        file.write(text)
    try:
        os.replace(file.name, path)
    except OSError as error:
        os.remove(file.name)
        return error.errno


def save_directory(path, text):
    with tempfile.TemporaryDirectory(dir=os.path.dirname(path)) as directory:
        Path(directory, "a").write_text(text)
        shutil.copytree(directory, path)


def move_in(path, text):
    descriptor, name = tempfile.mkstemp(prefix="own")
    os.write(descriptor, text.encode())
    os.close(descriptor)
    try:
        if not os.path.isdir(path):
            shutil.move(name, path)
    except OSError as error:
        return error.errno
    finally:
        Path(name).unlink(missing_ok=True)


def lock(path, text):
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
    if text < "5":
        os.unlink(path)


def scratch(directory, text):
    with tempfile.NamedTemporaryFile("w+", dir=directory) as named, tempfile.TemporaryFile(dir=directory):
        named.write(text)
        named.flush()
        return Path(named.name).read_text()


def inside(directory, text):
    before = os.getcwd()
    os.chdir(directory)
    try:
        Path("a").write_text(text)
        return os.path.relpath(os.getcwd(), before), sorted(os.listdir())
    finally:
        os.chdir(before)


def by_descriptor(directory, text):
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.mkdir("sub", dir_fd=descriptor)
        os.fsync(descriptor)
        return sorted(os.listdir(descriptor))
    finally:
        os.close(descriptor)


def archive(path):
    with tempfile.TemporaryFile() as file, tarfile.open(fileobj=file, mode="w") as tar:
        tar.add(path)
        return tar.getnames()


# Each takes two paths and a text.
OPERATIONS = {
    **{f"open {m}": lambda p, q, t, m=m: write(p, m, t) for m in ["w", "a", "x", "r+", "w+", "a+"]},
    "read": lambda p, q, t: Path(p).read_text(),
    "read bytes": lambda p, q, t: open(os.fsencode(p), "rb").read(),
    "stat": lambda p, q, t: describe(os.stat(p)),
    "lstat": lambda p, q, t: describe(Path(p).lstat()),
    "kinds": lambda p, q, t: [f(p) for f in (os.path.exists, os.path.lexists, os.path.isdir, os.path.isfile)],
    "access": lambda p, q, t: os.access(p, os.R_OK),
    "realpath": lambda p, q, t: os.path.relpath(os.path.realpath(p)),
    "readlink": lambda p, q, t: os.readlink(p),
    "listdir": lambda p, q, t: sorted(os.listdir(p)),
    "scandir": lambda p, q, t: scan(p),
    "glob": lambda p, q, t: sorted(glob.glob(f"{p}/*")),
    "rglob": lambda p, q, t: sorted(map(str, Path(p).rglob("*"))),
    "mkdir": lambda p, q, t: os.mkdir(p),
    "makedirs": lambda p, q, t: os.makedirs(p, exist_ok=t < "5"),
    "parents": lambda p, q, t: Path(p).mkdir(parents=True, exist_ok=True),
    "touch": lambda p, q, t: Path(p).touch(),
    "truncate": lambda p, q, t: os.truncate(p, 3),
    "chmod": lambda p, q, t: os.chmod(p, 0o700),
    "utime": lambda p, q, t: os.utime(p, (1, 2)) or os.path.getmtime(p),
    "remove": lambda p, q, t: os.remove(p),
    "unlink": lambda p, q, t: Path(p).unlink(missing_ok=True),
    "rmdir": lambda p, q, t: os.rmdir(p),
    "rmtree": lambda p, q, t: shutil.rmtree(p, ignore_errors=t < "3"),
    "rename": lambda p, q, t: os.rename(p, q),
    "replace": lambda p, q, t: str(Path(p).replace(q)),
    "move": lambda p, q, t: shutil.move(p, q),
    "symlink": lambda p, q, t: os.symlink(os.path.basename(q) or "dir", p),
    "link": lambda p, q, t: os.link(p, q) if not os.path.islink(p) else None,
    "copy": lambda p, q, t: shutil.copy(p, q),
    "copy2": lambda p, q, t: shutil.copy2(p, q, follow_symlinks=False),
    "copytree": lambda p, q, t: shutil.copytree(p, Path(*Path(p).parts[:2], t), symlinks=True),
    "atomic": lambda p, q, t: save_atomically(p, t),
    "directory": lambda p, q, t: save_directory(p, t),
    "move in": lambda p, q, t: move_in(p, t),
    "lock": lambda p, q, t: lock(p, t),
    "scratch": lambda p, q, t: scratch(p, t),
    "chdir": lambda p, q, t: inside(p, t),
    "dir_fd": lambda p, q, t: by_descriptor(p, t),
    "tar": lambda p, q, t: archive(p),
}
# Their errors name a random file, or none.
_UNNAMED = ("atomic", "directory", "scratch", "utime")


def draw(root, seed, length):
    """Returns the name and the arguments of each operation."""
    rng = random.Random(seed)

    def path():
        return f"{root}/{rng.choice(NAMES if rng.random() < 0.9 else ODD_NAMES)}"

    return [(rng.choice(list(OPERATIONS)), path(), path(), str(rng.randrange(1000))) for _ in range(length)]


def perform(name, *arguments):
    """Returns an operation's outcome as text."""
    try:
        outcome = repr(OPERATIONS[name](*arguments))
    except shutil.Error as error:
        outcome = type(error).__name__
    except OSError as error:
        outcome = type(error).__name__ if name in _UNNAMED else f"{type(error).__name__} {error}"
    return f"{name} {arguments}: {outcome}"
