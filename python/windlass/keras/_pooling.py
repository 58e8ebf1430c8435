"""Gives the validation metrics of an epoch the values that they have on the data of all workers.

Precision, AUC and counts are not means over examples. As under `tf.distribute`, the workers therefore add up
the variables of their metrics, and compute the results from the sums.
"""

import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import keras
import numpy as np

from .._errors import diagnostic
from .._state._layout import Arrays
from .._state._replica import Named
from .._strategies import Strategy
from . import _metrics, _validation
from ._replica import KerasReplica, to_numpy

# The elements that one worker, and all of them, can post within the limits in common/src/wire/script.rs.
_POSTED_MAX, _ALL_POSTED_MAX = 24_000, 500_000


class Pooling:
    """The validations of one call of `fit`."""

    def __init__(self, strategy: Strategy, replica: KerasReplica, fit: Mapping[str, Any]) -> None:
        self._strategy, self._replica, self._model = strategy, replica, replica.model
        self._rows = _validation.rows(fit)
        self._is_private = strategy.launcher.is_private or strategy.launcher.has_client_privacy
        # Tells whether the workers have the same validation data. It is never 0.
        self._checksum: int | None = None

    def before_validation(self) -> None:
        """Arranges to see the first batch, since a generator cannot be read twice."""
        if self._checksum is not None or self._is_private or self._strategy.launcher.clients == 1:
            return
        self._checksum, iterator = 1 + self._strategy.launcher.rank, self._model._eval_epoch_iterator

        def steps() -> Iterator[tuple[int, int, Iterator[Any]]]:
            del iterator._enumerate_iterator
            for begin, end, batches in iterator._enumerate_iterator():
                yield begin, end, batches if begin else map(self._record, batches)

        iterator._enumerate_iterator = steps

    def _record(self, batch: Any) -> Any:
        with diagnostic():
            tensors = [tensor for tensor in keras.tree.flatten(batch) if hasattr(tensor, "shape")]
            if contents := b"".join(to_numpy(tensor).tobytes() for tensor in tensors):
                self._checksum = 1 + zlib.crc32(contents)
        return batch

    def pool(self, logs: dict[str, Any]) -> None:
        """Replaces this worker's validation metrics among the logs of an epoch, and reports them."""
        if not (own := _metrics.numbers(logs, of_validation=True)):
            return
        strategy, link = self._strategy, self._strategy.launcher
        examples = _validation.counted(self._model) or self._rows
        if link.clients == 1:
            return _validation.log(_metrics.as_logs(own), examples, is_pooled=True)
        metrics = [inner for outer in self._model.metrics for inner in getattr(outer, "metrics", [outer])]
        summed = self._summable(metrics)
        variables = [variable for metric in summed for variable in metric.variables]
        state = self._replica.values(variables)
        # Each worker has an element of its own, so the mean shows who has contributed, and with which data.
        checksums = np.zeros(link.clients)
        checksums[link.rank] = (self._checksum or 1) + examples
        weighted = [examples * array.astype(np.float64) for array in own.values()]
        checksums, mean_examples, *rest = _metrics.means(
            strategy, [checksums, np.array(examples), *weighted, *state], 1, "validation"
        )
        pooled = {name: array / mean_examples for name, array in zip(own, rest, strict=False)}
        mean_state, workers = rest[len(own) :], int(np.count_nonzero(checksums))
        has_same_data = workers > 1 and len(set(checksums) - {0}) == 1
        # Data that every worker has counts once, also if each has shuffled it.
        has_same_state = all(np.allclose(*pair, 1e-5, 0) for pair in zip(state, mean_state, strict=True))
        parts = 1 if has_same_data or has_same_state else workers
        unsummed = _names_of([metric for metric in metrics if metric not in summed], own)
        means = _mean_names(metrics, own, _validation.counted(self._model))
        pooled |= self._results_from(variables, mean_state, parts, {n: own[n] for n in own.keys() - unsummed})
        logs.update(_metrics.as_logs(pooled))
        if _metrics.ends_epochs_together(strategy):
            exact = {name: logs[name] for name in own if name in means or name not in unsummed}
            _validation.log(exact, round(parts * float(mean_examples)), is_pooled=True)
        else:
            # The sums may include what other workers got in earlier epochs.
            exact = {name: own[name] for name in own if name in means or has_same_data}
            _validation.log(_metrics.as_logs(exact), examples, is_pooled=has_same_data)

    def _summable(self, metrics: Sequence[Any]) -> list[Any]:
        """Returns the metrics whose variables the workers can exchange and add up."""
        posted_max = min(_POSTED_MAX, _ALL_POSTED_MAX // self._strategy.launcher.clients)
        room, found = np.inf if self._strategy.averages else posted_max, []
        for metric in [] if self._is_private else metrics:
            size = sum(np.prod(variable.shape) for variable in metric.variables)
            if 0 < size <= room and all(v.aggregation in ("sum", "mean") for v in metric.variables):
                room -= size
                found.append(metric)
        return found

    def _results_from(self, variables: Sequence[Any], state: Arrays, parts: int, logs: Named) -> Named:
        """Computes these metrics again, from the mean state of this many parts of the data."""
        before = self._results()
        for variable, mean in zip(variables, state, strict=True):
            total = mean * parts if variable.aggregation == "sum" else mean
            variable.assign(total if "float" in variable.dtype else np.rint(total))
        # A custom `test_step` may return other values under the same names.
        names = [name for name in logs if name in before and np.array_equal(before[name], logs[name])]
        return {name: result for name, result in self._results().items() if name in names}

    def _results(self) -> Named:
        results = self._model.get_metrics_result().items()
        return {f"val_{name}": to_numpy(result) for name, result in results if not isinstance(result, dict)}


def _names_of(metrics: Sequence[Any], logs: Named) -> set[str]:
    """Keras may add the name of an output to that of a metric, and a number."""
    return {name for name in logs for m in metrics if re.search(rf"_{re.escape(m.name)}(_\d+)?$", name)}


def _mean_names(metrics: Sequence[Any], logs: Named, examples: int) -> set[str]:
    """Returns the metrics that are means in which all examples have the same weight."""
    means = [metric for metric in metrics if type(metric).result is keras.metrics.Mean.result]
    results = [to_numpy(mean.result()) for mean in means if to_numpy(mean.count) % max(examples, 1) == 0]
    found = {name for name in logs for result in results if np.array_equal(logs[name], result, True)}
    return found - _names_of([metric for metric in metrics if metric not in means], logs)
