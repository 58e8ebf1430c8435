"""Selects and saves the tensors that never leave a worker, such as a personalized head."""

import re
from collections.abc import Sequence
from pathlib import Path

from .._errors import refused, warn
from . import _model_file
from ._replica import Named, Replica

# cli/src/launcher/study/local_tensors.rs reads a site's files.
SITE_DIRECTORY = "local"
_LATEST = "latest"
_NAMES_SHOWN = 6

Patterns = str | Sequence[str]


def matching(replica: Replica, patterns: Patterns) -> list[str]:
    """Returns the tensors that `local=` selects. A tied tensor is selected by any of its names."""
    patterns = [patterns] if isinstance(patterns, str) else patterns
    if not isinstance(patterns, Sequence) or not all(isinstance(pattern, str) for pattern in patterns):
        raise refused("local= must be a list of tensor names", hint='for example, pass local=["head.*"]')
    names = {name: name for name in replica.kinds()} | replica.saved_names()
    selected: set[str] = set()
    for pattern in patterns:
        # `fnmatch` would misread the brackets in the names of a pytree's leaves.
        expression = ".*".join(map(re.escape, pattern.split("*")))
        if not (found := {name for key, name in names.items() if re.fullmatch(expression, key)}):
            raise refused(
                f"the pattern {pattern!r} in local= matches no tensor of the model",
                hint="match whole names, with * for any text; the model's last tensors are "
                + ", ".join(list(replica.saved_outline())[-_NAMES_SHOWN:]),
            )
        selected |= found
    return sorted(selected)


def unshared(replica: Replica) -> list[str]:
    """Returns the selected tensors, and those that only the model file has, as with `buffers="own"`."""
    return sorted({*replica.local, *replica.saved_names().values()} - replica.kinds().keys())


def warn_if_untrained(replica: Replica) -> None:
    """Called at a site that validates a model which it has not trained."""
    if replica.local:
        warn(
            "untrained-local-tensors",
            f"this site has not trained its local tensors, such as {replica.local[0]}, so it validates "
            "with the values that its script has given them",
            hint="fit or load them before training begins",
        )


class LocalTensors:
    """The files with a replica's local tensors, under their keys in the model file.

    `latest.safetensors` has the values that belong to the worker's last update. `ROUND.safetensors` has those
    that accompanied the global model of a round. Without local tensors, there are no files.
    """

    def __init__(self, replica: Replica, directory: Path) -> None:
        self._replica, self._directory, self._names = replica, directory, replica.local_keys()

    def save(self) -> None:
        """Saves the current values as the latest ones."""
        self._write(_LATEST)

    def save_round(self, round: int, retains_earlier: bool) -> None:
        """Saves the first values for a round, as the server records only its first validation.

        Any later round was undone by a rollback.
        """
        if not self._file(str(round)).exists():
            self._write(str(round))
        self.remove_rounds(retained=range(0 if retains_earlier else round, round + 1))

    def remove_rounds(self, retained: range = range(0)) -> None:
        """Removes the files of all other rounds."""
        for file in self._directory.glob("*.safetensors") if self._names else ():
            if file.stem.isdecimal() and int(file.stem) not in retained:
                file.unlink(missing_ok=True)

    def read(self, round: int | None = None) -> Named:
        """Returns the values of a round if they were saved, or else the latest ones, or else nothing."""
        stems = [_LATEST] if round is None else [str(round), _LATEST]
        file = next(filter(Path.exists, map(self._file, stems)), None)
        if file is None or not self._names:
            return {}
        hint = f"to train the local tensors again from their initial values, remove {self._directory}"
        try:
            stored = self._replica.with_own_names(_model_file.read(file))
        except _model_file.READ_ERRORS as error:
            raise refused(f"cannot read {file}: {error}", hint=hint) from error
        outline = self._replica.saved_outline()
        if {key: a.shape for key, a in stored.items()} != {key: outline[key].shape for key in self._names}:
            raise refused(f"the script has other local tensors than it saved in {file}", hint=hint)
        return {name: stored[key] for key, name in self._names.items()}

    def _file(self, stem: str) -> Path:
        return self._directory / f"{stem}.safetensors"

    def _write(self, stem: str) -> None:
        if self._names:
            self._directory.mkdir(exist_ok=True)
            saved = self._replica.read_saved(self._names).items()
            _model_file.write(self._file(stem), {self._replica.study_name(key): a for key, a in saved})
