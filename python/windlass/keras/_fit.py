"""Runs one call of `model.fit` as one training of the run."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import keras

from .. import _session
from .._batches import Batch, deliver
from .._errors import refused, warn
from .._runtime import _partition
from .._runtime._launcher import launcher, world_size
from .._session import session
from .._state import _tree
from .._state._local_tensors import Patterns
from .._state._progress import Cursor
from .._state._replica import Kind
from .._strategies import Average, choose
from . import _backends, _callbacks, _data, _internals, _metrics, _preprocessing, _validation
from ._internals import replaced
from ._learning_rate import LearningRates
from ._loss import check_loss
from ._pooling import Pooling
from ._replica import KerasReplica


class Options(NamedTuple):
    """The arguments of `Share`."""

    batch_size: int
    evaluate: Callable[[Any], Any] | None
    local: Patterns
    # The steps of the script's own process that each step stands for, if Windlass has partitioned its data.
    pace: float = 1


# Undoes the changes of the latest `fit` to its model. Callbacks do not learn that `fit` has raised an error.
_unfinished = contextlib.ExitStack()


def attach(options: Options) -> None:
    """Surrounds the callbacks of the calling list, so that their order does not matter."""
    _internals.check_support()
    link, callbacks = launcher(), _internals.calling_list()
    if link is None or callbacks is None or isinstance(callbacks.callbacks[0], _First):
        return
    if link.rank or link.is_evaluator:
        # Keras is iterating over this list, and the replaced callbacks must not get the model.
        callbacks.callbacks[:] = map(_callbacks.without_files, callbacks.callbacks)
    last = _Last(callbacks, options)
    callbacks.callbacks = [_First(last), *_callbacks.with_csv_rows(callbacks.callbacks), last]
    callbacks._async_train = False


def warn_about_unshared_fits() -> None:
    """Makes `fit` warn if `Share` is not among its callbacks, which is easy to forget in a second call."""
    on_train_begin = keras.callbacks.CallbackList.on_train_begin

    def check_and_begin(callbacks: Any, logs: Any = None) -> None:
        is_shared = any(isinstance(callback, _First) for callback in callbacks.callbacks)
        if not is_shared and world_size() > 1:
            warn(
                "unshared-fit",
                "fit() was called without windlass.keras.Share, so each worker trains alone on its own data",
                hint="add windlass.keras.Share() to every fit() that the workers run together",
            )
        on_train_begin(callbacks, logs)

    keras.callbacks.CallbackList.on_train_begin = check_and_begin


class _Last(keras.callbacks.Callback):  # type: ignore[misc]
    """The callback that runs after those of the script, and sees what they have done."""

    def __init__(self, callbacks: Any, options: Options) -> None:
        super().__init__()
        self._arguments = callbacks, options

    def on_train_begin(self, logs: Any = None) -> None:
        self.fit = _Fit(*self._arguments)

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        self.fit.begin_step()

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.fit.defer_stop()

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self.fit.end_epoch()

    def on_train_end(self, logs: Any = None) -> None:
        self.fit.finish()
        # A reference cycle would keep the data and its loader threads alive.
        del self.fit


class _First(keras.callbacks.Callback):  # type: ignore[misc]
    """The callback that runs before those of the script, so that they see the shared model and metrics."""

    def __init__(self, last: _Last) -> None:
        super().__init__()
        self._last = last

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._last.fit.begin_epoch(epoch)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self._last.fit.end_step(logs or {})

    def on_test_begin(self, logs: Any = None) -> None:
        # The script may pass the same callbacks to `evaluate`.
        if hasattr(self._last, "fit"):
            self._last.fit.pooling.before_validation()

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self._last.fit.average_logs(logs)


class _Fit:
    """One call of `fit`. It joins the run when it is created, and then supplies the steps."""

    def __init__(self, callbacks: Any, options: Options) -> None:
        _unfinished.close()
        self._changes = _unfinished.enter_context(contextlib.ExitStack())
        fit = _internals.fit_locals()
        self._model, self._callbacks, self._epochs = fit["self"], callbacks, fit["epochs"]
        self._source = _data.Source(fit["epoch_iterator"])
        self._join(options, fit)
        self.pooling = Pooling(self._strategy, self._replica, fit)
        # The examples and the logs of the epoch so far, and whether a callback has asked to stop.
        self._state = self._replica.epoch_state
        self._state.update(examples=0, logs={}, stops=False)
        self._batch: Batch | None = None
        self._learning_rates: bytes | None = None
        self._trained_digest: str | None = None
        self._has_stepped, self._epoch_steps = False, 0
        self._lrs = LearningRates(self._replica.optimizers, options.pace)
        self._changes.enter_context(self._lrs.adapted())
        self._change_model()
        self._resume(self._model._initial_epoch or fit["initial_epoch"], fit["epochs"])
        self._changes.enter_context(replaced(self._source.iterator, _enumerate_iterator=self._steps))

    def _join(self, options: Options, fit: Mapping[str, Any]) -> None:
        batch_size, evaluate, local, _ = options
        link, model, earlier = launcher(), self._model, session.latest
        assert link is not None
        _backends.build(model, self._source.iterator._get_iterator)
        self._replica = replica = KerasReplica(
            model, None if earlier is None else earlier.replica, link.is_site
        )
        adapted = replica.normalization()
        validates = link.is_site and fit["validation_data"] is not None
        self._strategy = strategy = _session.begin(
            replica,
            choose(link, average_obstacle=None, gradients_obstacle="Keras runs its own optimizers"),
            examples=self._source.total_examples(batch_size),
            evaluate=None if evaluate is None else lambda: evaluate(model),
            validate=(lambda: _validation.evaluate(replica, fit)) if validates else None,
            local=local,
        )
        strategy.momenta = {id(optimizer): _momentum_of(optimizer) for optimizer in replica.optimizers}
        strategy.has_trainer = link.is_site
        strategy.prepare()
        replica.diverge_seeds(link.rank)
        _preprocessing.reload_normalization(model)
        self._has_buffers = not {Kind.STATISTIC, Kind.EXACT}.isdisjoint(replica.kinds().values())
        is_first_start = earlier is None and not strategy.connection.is_skipping
        if is_first_start and link.rank and link.init_from is None and adapted != replica.normalization():
            warn(
                "different-preprocessing",
                "the workers have adapted a Normalization layer to different data, so all use the "
                "statistics of worker 0",
                hint="call adapt() on the whole dataset, before windlass.shard()",
            )
        if strategy.averages and link.size > 1:
            check_loss(model)
        if fit["validation_split"] and link.size > 1 and _partition.training_shard()[0]:
            warn(
                "validation-split",
                "validation_split holds out the end of each worker's partition, so the model trains on some "
                "examples that a single process would hold out",
                hint="split the data before windlass.shard(), and pass validation_data",
            )
        if is_first_start and (own := _preprocessing.vocabulary_hash()) is not None:
            if abs(_metrics.mean(strategy, own, 1, "vocabularies") - own) > 1e-3:
                raise refused(
                    "the workers have different vocabularies, so the same index means different tokens",
                    hint="call adapt() on the whole dataset, before windlass.shard()",
                )

    def _change_model(self) -> None:
        model = self._model
        if model.steps_per_execution > 1:
            functions = dict.fromkeys(["train_function", "test_function", "predict_function"])
            self._changes.enter_context(replaced(model, steps_per_execution=1, **functions))
            model.make_train_function()
        if self._strategy.averages:
            self._changes.enter_context(_backends.averaging(model, self._replica.optimizers))
        set_weights, load_weights = model.set_weights, model.load_weights

        def on_set_weights(weights: Any) -> None:
            set_weights(weights)
            # Between batches, this is how callbacks clamp weights, which is a part of the worker's update.
            if self._batch is None:
                self._strategy.weights_loaded()

        def on_load_weights(*args: Any, **kwargs: Any) -> None:
            load_weights(*args, **kwargs)
            self._strategy.weights_loaded()

        self._changes.enter_context(replaced(model, set_weights=on_set_weights, load_weights=on_load_weights))

    def _resume(self, first_epoch: int, epochs: int) -> None:
        """Makes `fit` begin with the epoch of the checkpoint, if there is one."""
        callbacks = self._callbacks.callbacks[1:-1]
        self._saved = _callbacks.CallbackState(callbacks)
        self._loop = loop = self._strategy.begin_loop([self._saved], counts_steps=False, saved=callbacks)
        loop.iteration = max(loop.iteration, first_epoch)
        next_epoch = epochs if loop.is_broken else loop.iteration
        self._changes.enter_context(replaced(self._model, _initial_epoch=next_epoch))
        if next_epoch < epochs:
            self._source.skip_epochs(next_epoch - first_epoch)
        for callback in callbacks:
            if isinstance(callback, _callbacks.CsvRows):
                callback.write_again()

    def begin_epoch(self, epoch: int) -> None:
        self._loop.iteration, self._learning_rates = epoch, None
        self._state["examples"] = self._epoch_steps = 0
        self._strategy.begin_iteration(self._loop)

    def _open_epoch(self, cursor: Cursor) -> _data.FitEpoch:
        if cursor.is_resumed and self._saved.workers != world_size():
            # The workers have other partitions now, so the completed batches cannot be told apart.
            cursor.offset, cursor.details = 0, None
            warn(
                "resized-epoch",
                "the number of workers has changed, so the interrupted epoch starts again",
                hint="this is expected once, because the data is partitioned again",
            )
        return _data.FitEpoch(self._strategy, cursor, self._source, self._state)

    def _steps(self) -> Iterator[tuple[int, int, Iterator[Any]]]:
        """Stands in for `EpochIterator._enumerate_iterator`."""
        is_empty = True
        try:
            for batch in deliver(self._strategy, self._open_epoch):
                self._batch, step, is_empty = batch, batch.offset // world_size() - 1, False
                yield step, step, iter([batch.data])
        except BaseException:
            # Only an error makes `fit` leave this loop, and the script may catch that.
            self._changes.close()
            raise
        self._batch = None
        if self._loop.iteration + 1 == self._epochs:
            self._strategy.await_epoch(is_last=True)
        if is_empty:
            self.defer_stop()
            with self._idle_step():
                yield 0, 0, iter([None])
        self._model.stop_training = self._state["stops"]

    @contextlib.contextmanager
    def _idle_step(self) -> Iterator[None]:
        """`fit` needs the logs of a step, even if the checkpoint was taken after the epoch's last one."""
        logs = self._state["logs"]

        def idle(*arguments: Any) -> Any:
            return (logs, arguments[0]) if keras.backend.backend() == "jax" else logs

        with replaced(self._model, train_function=idle), replaced(self._callbacks, callbacks=[]):
            yield

    def begin_step(self) -> None:
        strategy, replica = self._strategy, self._replica
        assert self._batch is not None
        strategy.before_step()
        if not isinstance(strategy, Average):
            return
        if self._learning_rates is None:
            self._learning_rates = replica.learning_rates()
        _backends.exchange.begin_step(strategy, self._batch.examples, self._loss(), self._learning_rates)
        if not self._batch.examples:
            self._metrics_before_filler = replica.values(self._model.metrics_variables)

    def end_step(self, logs: dict[str, Any]) -> None:
        strategy, replica = self._strategy, self._replica
        assert self._batch is not None
        examples, self._epoch_steps = self._batch.examples, self._epoch_steps + 1
        if isinstance(strategy, Average):
            _backends.end_step()
        if not self._has_stepped:
            self._has_stepped = True
            replica.check_weights()
        if examples:
            self._state["examples"] += examples
            self._state["logs"] = {name: value for name, value in logs.items() if isinstance(value, float)}
        else:
            replica.assign(self._model.metrics_variables, self._metrics_before_filler)
            logs.update(self._state["logs"])
        if isinstance(strategy, Average) and self._has_buffers:
            strategy.average_statistics(examples)
        strategy.after_step(examples, self._loss())

    def _loss(self) -> float | None:
        loss: float | None = self._state["logs"].get("loss")
        return loss

    def defer_stop(self) -> None:
        """Keeps `fit` in its loop until the workers have agreed to stop, before the next step."""
        if self._model.stop_training:
            self._state["stops"], self._model.stop_training = True, False

    def average_logs(self, logs: dict[str, Any]) -> None:
        _metrics.average_training(self._strategy, logs, self._state["examples"])
        self.pooling.pool(logs)
        self._trained_digest = self._digest()
        self._lrs.report(self._epoch_steps)

    def end_epoch(self) -> None:
        strategy, loop, stops = self._strategy, self._loop, bool(self._model.stop_training)
        if strategy.averages:
            stops = any(strategy.gather_numbers(stops, "at the end of an epoch"))
        elif strategy.launcher.is_lockstep and not strategy.is_over:
            stops = bool(_metrics.mean(strategy, stops, 1, "stopping") > 0)
        self._model.stop_training = loop.is_broken = stops or strategy.is_over
        loop.iteration += 1
        if strategy.ends_rounds_late:
            self._end_round(stops)

    def _end_round(self, is_last: bool) -> None:
        """A site sends its update only now, with whatever the script's callbacks have done to its weights."""
        if not is_last:
            self._strategy.end_iteration(self._loop)
        elif not self._strategy.is_over:
            self._strategy.end_epoch()
        self._model.stop_training = self._loop.is_broken = is_last or self._strategy.is_over
        self._trained_digest = self._digest()

    def _digest(self) -> str:
        return _tree.digest(self._replica.read_all().values())

    def finish(self) -> None:
        self._changes.close()
        self._strategy.end_loop(self._loop)
        # Callbacks, and optimizers with a moving average, replace the weights when training ends.
        if self._trained_digest not in (None, self._digest()):
            self._strategy.weights_loaded()
        self._strategy.finish()


def _momentum_of(optimizer: Any) -> float | None:
    optimizer = getattr(optimizer, "inner_optimizer", optimizer)
    momentum = getattr(optimizer, "beta_1", getattr(optimizer, "momentum", None))
    return momentum if isinstance(momentum, (int, float)) else None
