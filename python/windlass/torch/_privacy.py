"""Preserves the guarantee of a script that trains with Opacus.

Its noise and its batches must be unpredictable, its accountant must count every step that was ever sent, and
nothing else that depends on the data may be sent.
"""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from torch.optim import Optimizer
from torch.utils.data import DataLoader

from .._errors import refused, warn
from .._runtime import _island, _opacus
from .._runtime._launcher import Launcher
from .._state import _random
from .._state._files import write_atomically
from .._state._objects import is_instance
from . import _registry
from ._noise_schedule import NoiseSchedule

# The noise multiplier, the sample rate and the number of steps, for each phase of training.
History = list[tuple[float, float, int]]

# The attribute of a `DPOptimizer` that holds its expected batch size for the whole dataset.
_WHOLE_BATCH_SIZE = "_windlass_expected_batch_size"
# A `torch.Generator` has this seed until it is given another.
_DEFAULT_SEED = 67_280_421_310_721

# The accountants of this script, in the order in which they were first used.
_accountants: list[Any] = []


def is_private(value: Any) -> bool:
    """Whether this is Opacus's wrapper of an optimizer."""
    return is_instance(value, "opacus.optimizers.optimizer", "DPOptimizer")


def wrappers_of(optimizers: Iterable[Optimizer]) -> list[Any]:
    """Returns the `DPOptimizer`s that are among these optimizers, or that wrap one of them."""
    ids = {id(optimizer) for optimizer in optimizers}
    wrappers = filter(is_private, _registry.live(Optimizer))
    return [w for w in wrappers if id(w) in ids or id(vars(w).get("original_optimizer")) in ids]


class Privacy:
    """The private training of one worker."""

    def __init__(self, link: Launcher, wrappers: list[Any]) -> None:
        self._link, self._wrappers = link, wrappers
        # All runs of a study train on the site's examples, so they spend the same budget.
        self._file = Path(link.site_directory or link.directory) / f"worker-{link.rank}.privacy.json"
        # The examples that each step is reported to have, and the fraction of one that is left over.
        self._batch_size, self._remainder = float(wrappers[0].expected_batch_size or 1), 0.5
        # Opacus expects this many in each process.
        self._batch_size *= 1 if _island.current is None else _island.current.size
        for wrapper in wrappers:
            if not any(_accountant_of(wrapper) is known for known in _accountants):
                _accountants.append(_accountant_of(wrapper))
        self._schedules = [NoiseSchedule.of(wrapper) for wrapper in wrappers]
        self._saved = self._load()
        self._keep_noise_secret(is_restarted=bool(link.restarts) or self._file.exists())
        self.restore_accountants()

    def _load(self) -> list[History]:
        if not self._file.exists():
            return []
        saved = json.loads(self._file.read_text())
        if saved["workers"] != self._link.size:
            raise refused(
                f"this run trains with Opacus on {saved['workers']} workers, and with {self._link.size}, "
                "examples would move to a worker whose accountant has not counted their steps",
                hint=f"resume it with `--workers {saved['workers']}`",
            )
        return [[tuple(phase) for phase in history] for history in saved["histories"]]

    def _keep_noise_secret(self, is_restarted: bool) -> None:
        """Even with a fixed seed, no noise may be used twice: that reveals two gradients' difference."""
        _random.make_secret(["torch"], keeps_seed=_random.is_torch_seeded() and not is_restarted)
        if any(wrapper.secure_mode for wrapper in self._wrappers):
            return
        loaders = (loader for loader in _registry.live(DataLoader) if is_poisson(loader))
        for owner in *self._wrappers, *(vars(loader)["batch_sampler"] for loader in loaders):
            if (generator := getattr(owner, "generator", None)) is not None:
                if is_restarted:
                    generator.seed()
                elif generator.initial_seed() < 1 << 32 or generator.initial_seed() == _DEFAULT_SEED:
                    _opacus.warn_about_seed()

    def set_partition(self, own: int, whole: int, steps: int) -> None:
        """Called if this worker samples from `own` of the `whole` examples, `steps` times per epoch."""
        self._batch_size = own / steps
        for wrapper in self._wrappers:
            if size := vars(wrapper).setdefault(_WHOLE_BATCH_SIZE, wrapper.expected_batch_size):
                wrapper.expected_batch_size = size if own == whole else size * own / whole

    def restore_accountants(self, stepped: Sequence[Any] = ()) -> None:
        """Undoes any rollback by a restart or a checkpoint. The `stepped` wrappers have just taken a step."""
        for accountant, saved in zip(_accountants, self._saved, strict=False):
            if accountant is None or _steps(accountant.history) > _steps(saved):
                continue
            latest, accountant.history = accountant.history[-1:], list(saved)
            if latest and any(accountant is _accountant_of(wrapper) for wrapper in stepped):
                accountant.step(noise_multiplier=latest[0][0], sample_rate=latest[0][1])

    def after_step(self, optimizers: Iterable[Optimizer]) -> int:
        """Saves the accountants before the step can be sent. Returns the examples to report for it."""
        if _random.is_torch_seeded() and not any(wrapper.secure_mode for wrapper in self._wrappers):
            _opacus.warn_about_seed()
        for schedule in self._schedules:
            schedule.on_step()
        self.restore_accountants(stepped := wrappers_of(optimizers))
        self._saved[: len(_accountants)] = [list(getattr(known, "history", ())) for known in _accountants]
        state = {"format": 1, "workers": self._link.size, "histories": self._saved}
        write_atomically(self._file, [json.dumps(state, default=float).encode()])
        examples, self._remainder = divmod(self._remainder + (self._batch_size if stepped else 0), 1)
        return int(examples)


def is_poisson(loader: Any) -> bool:
    """Whether a loader samples each example independently, with or without a `BatchMemoryManager`."""
    sampler = getattr(loader, "batch_sampler", None)
    sampler = sampler.sampler if splits_batches(loader) else sampler  # type: ignore[union-attr]
    return is_instance(sampler, "opacus.utils.uniform_sampler", "UniformWithReplacementSampler")


def splits_batches(loader: Any) -> bool:
    """Whether a loader comes from a `BatchMemoryManager`."""
    sampler = getattr(loader, "batch_sampler", None)
    return is_instance(sampler, "opacus.utils.batch_memory_manager", "BatchSplittingSampler")


def _accountant_of(wrapper: Any) -> Any:
    """Only the hook that `make_private` has attached refers to the accountant."""
    for cell in getattr(wrapper.step_hook, "__closure__", None) or ():
        if is_instance(cell.cell_contents, "opacus.accountants.accountant", "IAccountant"):
            return cell.cell_contents
    warn(
        "opacus-accountant",
        "the DPOptimizer has no accountant of Opacus, so a restart forgets the privacy that has been spent",
        hint="create it with PrivacyEngine.make_private(), or attach the accountant's "
        "get_optimizer_hook_fn()",
    )
    return None


def _steps(history: History) -> int:
    return sum(steps for *_, steps in history)
