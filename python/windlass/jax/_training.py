"""Keeps a script's pytree in step with the run, from `join` to `finish`."""

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import numpy as np

from .. import _session
from .._batches import own_batches
from .._errors import note, refused, warn
from .._runtime import _partition
from .._runtime._launcher import Launcher
from .._session import session
from .._state._local_tensors import Patterns
from .._state._replica import Kind, Loss, Named
from .._strategies import Average, Updates, choose
from ._checksums import Checksums
from ._exchange import Exchange
from ._replica import TreeReplica, digest

_END = object()


def choose_strategy(link: Launcher) -> str:
    """Returns "average" or "updates"."""
    return choose(link, average_obstacle=None, gradients_obstacle="JAX scripts run their own optimizers")


class Training:
    """One training of a pytree under the launcher."""

    def __init__(
        self,
        link: Launcher,
        params: Any,
        evaluate: Callable[[Any], Any] | None,
        validate: Callable[[Any], Any] | None,
        local: Patterns,
    ) -> None:
        self.exchange: Exchange | None = None
        if (previous := session.current) is not None:
            previous.replica.wait_for_steps()
        self._replica = replica = TreeReplica(params, self._wait)
        self._initial: Named | None = replica.copy_floats()
        own_keys = replica.digest_of_keys()
        total, own = _partition.training_shard()
        self.strategy = strategy = _session.begin(
            replica,
            choose_strategy(link),
            examples=total,
            own_examples=own,
            evaluate=None if evaluate is None else lambda: evaluate(replica.tree()),
            validate=None if validate is None else lambda: validate(replica.tree()),
            local=local,
        )
        strategy.prepare_in_join()
        replica.progress = strategy.progress
        self.exchange = Exchange(strategy) if isinstance(strategy, Average) else None
        # The parameters that the script's next step starts from. With local steps, hashes replace them.
        self._base = replica.copy_floats()
        self._base_hashes: Checksums | None = None
        self._takes_local_steps = self.exchange is None and (link.takes_local_steps or link.is_federated)
        self._is_restarted = strategy.progress.target is not None
        # Whether the script holds other parameters than the run, so that a step from them is worthless.
        self._is_behind = not _are_equal(self._initial, self._base)
        if self._is_restarted:
            # Its loop restores them. Unless gradients are averaged, the run has moved on since.
            self._is_behind = self.exchange is None
        self._is_filler = self._ends_epoch = False
        is_new = not (self._is_restarted or strategy.connection.is_skipping or link.init_from)
        self._has_other_keys = is_new and own_keys != replica.digest_of_keys()

    def _wait(self) -> None:
        if self.exchange is not None:
            self.exchange.wait()

    def params(self) -> Any:
        """Returns the run's parameters."""
        if self.strategy.progress.target is None:
            self._is_behind = False
        if self._has_other_keys and not self.strategy.progress.steps:
            warn(
                "identical-draws",
                "share.params has replaced each worker's own random keys with those of worker 0, so all "
                "workers draw the same numbers from them",
                hint="call jax.random.fold_in(key, windlass.rank()) after you have read share.params",
            )
        return self._replica.tree()

    def check_parameters(self) -> None:
        """Raises `Refused` if averaged gradients would be applied to other parameters than the run's."""
        if self._is_behind:
            raise refused(
                "this worker's initial parameters differ from the run's, so its gradients cannot be averaged",
                hint="continue with the run's: add `params = share.params` after join()",
            )

    def step(self, params: Any, examples: int, loss: Loss | None) -> Any:
        """Takes note of a local step, and returns the parameters to continue from."""
        strategy, replica = self.strategy, self._replica
        self._wait()
        strategy.before_step()
        if isinstance(strategy, Updates) and strategy.resumer.is_snapshot_current:
            self._is_behind = False
        examples = 0 if self._is_filler else int(examples)
        if self._takes_local_steps and isinstance(loss, jax.Array):
            loss = loss if loss.dtype == np.float32 else loss.astype(np.float32)
        elif loss is not None:
            loss = float(loss)
        if self._is_behind:
            self._discard_step(params)
        else:
            replica.adopt(params)
            self._check_restored()
        if isinstance(strategy, Average):
            self._average(strategy, examples, loss)
        # A discarded step still counts toward the length of a federated round.
        if not self._is_behind or strategy.averages or strategy.launcher.is_federated:
            strategy.after_step(examples, loss)
        if self._ends_epoch and isinstance(strategy, Updates) and not strategy.is_over:
            strategy.count_epoch()
            strategy.after_batches()
        self._is_behind = self._ends_epoch = False
        return self._continue_from(params)

    def _continue_from(self, params: Any) -> Any:
        """Returns the replica's parameters, with the script's integers and random keys."""
        replica = self._replica
        # After a restart, `_check_restored` needs the parameters once.
        if self._takes_local_steps and not (self._is_restarted and self._initial):
            self._base, self._base_hashes = {}, replica.hash_floats()
        else:
            self._base = replica.copy_floats()
        return replica.tree(exact_from=params)

    def end_round(self, params: Any) -> Any:
        """Takes the parameters that an iteration ends with, and returns those to continue from."""
        strategy = self.strategy
        is_idle = self._is_behind or strategy.is_over or strategy.progress.target is not None
        if is_idle or not isinstance(strategy, Updates):
            return params
        self._replica.adopt(params)
        strategy.end_round(has_edited=self._differs_from_base())
        return self._continue_from(params)

    def _discard_step(self, params: Any) -> None:
        """Retains the run's parameters, but with the sharding of the script's."""
        current = self._replica.read(self._replica.floats)
        self._replica.adopt(params)
        self._replica.write(current)
        if self._is_restarted:
            warn(
                "discarded-step",
                "the run's parameters have changed since a restarted worker saved its own, so its first "
                "step is discarded",
                hint="this is expected once after each restart",
            )
        elif self.exchange is None or not self.exchange.calls:
            warn(
                "discarded-step",
                "a worker took its first step from other parameters than the run's, so that step is "
                "discarded",
                hint="add `params = share.params` after join()",
            )

    def _check_restored(self) -> None:
        """Notices a restarted script that saves its parameters, but trains on from its initial ones."""
        initial, self._initial = self._initial, None
        if initial is not None and self._is_restarted:
            stepped = self._replica.read(self._replica.floats)
            if 2 * _distance(stepped, initial) < _distance(stepped, self._base):
                raise refused(
                    "after the restart, the script continued from its initial parameters instead of the "
                    "restored ones",
                    hint="in the loop, read the parameters and the optimizer's state from the dict in state=",
                )

    def _average(self, strategy: Average, examples: int, loss: Loss | None) -> None:
        exchange, replica = self.exchange, self._replica
        assert exchange is not None
        exchange.loss, weight = loss, 0 if self._is_behind or self._is_filler else max(examples, 1)
        if exchange.calls:
            self.check_parameters()
        else:
            names = [name for name, kind in replica.kinds().items() if kind is Kind.PARAMETER]
            updates = [np.asarray(array - self._base[name]) for name, array in replica.read(names).items()]
            dtypes = replica.dtypes()
            means = exchange.average_updates(weight, updates, [dtypes[name] for name in names])
            replica.write({name: self._base[name] + mean for name, mean in zip(names, means, strict=True)})
            if any(mean.any() for mean in means):
                note(
                    "the workers average their parameter updates, which differs from one process with the "
                    "joined batch unless the optimizer is plain SGD; to match it, pass the gradients through "
                    "windlass.jax.average()"
                )
        exchange.calls = 0
        if Kind.STATISTIC in replica.kinds().values():
            strategy.average_statistics(weight)

    def batches(self, iterable: Iterable[Any]) -> Iterator[Any]:
        """Yields one epoch."""
        self._wait()
        # An epoch must end within its last step, because only a step returns parameters.
        link = self.strategy.launcher
        looks_ahead = link.is_federated or link.takes_local_steps or link.mode in ("async", "ssp")
        items = self._hash_first(iterable) if self.exchange is not None else iterable
        marked = _mark_last(items) if looks_ahead else zip(items, itertools.repeat(False))
        try:
            for batch in own_batches(self.strategy, marked, lambda item: _count_examples(item[0])):
                data, self._ends_epoch = batch.data
                self._set_filler(not batch.examples)
                # Computing a gradient leaves no trace in JAX, so any batch may be part of the next step.
                self.strategy.is_in_step = True
                yield data
                self._wait()
            self._ends_epoch = False
        except GeneratorExit:
            # The script has left the epoch early. Unless its length is known, the next step ends the round.
            self._ends_epoch = not self.strategy.epoch_examples
            raise
        finally:
            self._set_filler(False)
            self._replica.first_batch = None

    def _hash_first(self, iterable: Iterable[Any]) -> Iterator[Any]:
        for number, item in enumerate(iterable):
            if number == 0:
                self._replica.first_batch = digest(item)
            yield item

    def _set_filler(self, is_filler: bool) -> None:
        self._is_filler = is_filler
        if self.exchange is not None:
            self.exchange.is_filler = is_filler

    def finish(self, params: Any) -> Any:
        """Returns the final parameters."""
        strategy, replica = self.strategy, self._replica
        self._wait()
        if self.exchange is not None and self.exchange.calls:
            params = self.step(params, 1, None)
        if not self._is_behind and strategy.progress.target is None:
            replica.adopt(params)
            if self._differs_from_base():
                self._check_shared()
                strategy.weights_loaded()
        replica.is_finishing = True
        strategy.finish()
        return replica.tree()

    def _differs_from_base(self) -> bool:
        if self._base_hashes is not None:
            return self._replica.hash_floats().read() != self._base_hashes.read()
        return not _are_equal(self._replica.read(self._replica.floats), self._base)

    def _check_shared(self) -> None:
        if not self.strategy.progress.steps and not self.strategy.is_over:
            raise refused(
                "the script changed its parameters, but never shared them with the other workers",
                hint="after each step, call `params = share(params, examples)`",
            )


def _are_equal(first: Named, second: Named) -> bool:
    return all(np.array_equal(array, second[name], equal_nan=True) for name, array in first.items())


def _distance(first: Named, second: Named) -> float:
    return sum(float(np.abs(array - second[name]).sum(dtype=np.float64)) for name, array in first.items())


def _count_examples(batch: Any) -> int:
    shapes = (np.shape(leaf) for leaf in jax.tree_util.tree_leaves(batch))
    return max(next((shape[0] for shape in shapes if shape), 1), 1)


def _mark_last(iterable: Iterable[Any]) -> Iterator[tuple[Any, bool]]:
    for item, following in itertools.pairwise(itertools.chain(iterable, [_END])):
        yield item, following is _END
