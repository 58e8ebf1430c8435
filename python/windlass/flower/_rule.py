"""Presents a Flower strategy as the rule of `--aggregate`."""

import contextlib
import logging
import math
from types import SimpleNamespace
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict

from .._errors import refused, warn
from .._runtime._replace import replaced
from .._state._update import NamedArrays, Update
from ._app import set_task_identity
from ._records import node_of


class StrategyRule:
    """A rule that calls `configure_train`, where strategies may save the model, then `aggregate_train`."""

    def __init__(self, strategy: Any) -> None:
        self._strategy, self._name = strategy, type(strategy).__name__
        self._layers = [strategy]
        while hasattr(inner := getattr(self._layers[-1], "strategy", None), "aggregate_train"):
            self._layers.append(inner)
        kinds = (kind.__name__ for layer in self._layers for kind in type(layer).__mro__)
        if any(kind.startswith("DifferentialPrivacyClientSide") for kind in kinds):
            raise refused(
                f"{self._name} would give no privacy, because no client gets its request to clip",
                hint="use `--dp-clip`",
            )
        if any(getattr(layer, "accountant", None) is not None for layer in self._layers):
            raise refused(
                f"the accountant of {self._name} would be wrong, because Windlass selects the clients, "
                "and repeats rounds after a fault",
                hint="use `--dp-clip` and `--dp-epsilon`",
            )
        set_task_identity()
        logging.getLogger("flwr").addFilter(_filter_log)

    def __call__(self, model: NamedArrays, updates: list[Update], state: object) -> NamedArrays | None:
        round_, nodes = updates[0].round + 1, [node_of(update.client) for update in updates]
        grid = SimpleNamespace(get_node_ids=nodes.copy)
        with self._needing_at_most(len(nodes)):
            messages = list(self._strategy.configure_train(round_, _record(model), ConfigRecord(), grid))
        self._warn_if_ineffective(messages, nodes, _record(model))
        metrics = [self._metrics(update) for update in updates]
        # Flower requires the same metrics from every client.
        shared = sorted(set(metrics[0]).intersection(*metrics))
        replies, key = [], getattr(self._layers[-1], "arrayrecord_key", "arrays")
        for node, update, own in zip(nodes, updates, metrics, strict=True):
            content = RecordDict({key: _record(update.parameters)})
            content["metrics"] = MetricRecord({name: own[name] for name in shared})
            replies.append(Message(content, reply_to=Message(RecordDict(), node, "train")))
        arrays, _ = self._strategy.aggregate_train(round_, replies)
        return None if arrays is None else {name: array.numpy() for name, array in arrays.items()}

    def _metrics(self, update: Update) -> dict[str, float]:
        losses = {} if math.isnan(update.loss) else {"loss": update.loss, "train_loss": update.loss}
        return {"num-examples": update.examples, **losses, **update.metrics}

    def _needing_at_most(self, nodes: int) -> contextlib.AbstractContextManager[None]:
        """Lowers the strategy's minimums, because it would wait forever for a larger cohort."""
        attributes = vars(self._layers[-1])
        names = [
            name for name in ("min_train_nodes", "min_available_nodes") if attributes.get(name, 0) > nodes
        ]
        for name in names:
            warn("flower-setting", f"`{name}` of {self._name} has no effect", hint="use `--quorum`")
        return replaced(self._layers[-1], **dict.fromkeys(names, nodes))

    def _warn_if_ineffective(self, messages: list[Message], nodes: list[int], model: ArrayRecord) -> None:
        if {message.metadata.dst_node_id for message in messages} != set(nodes):
            warn(
                "flower-setting",
                f"{self._name} selects clients, which has no effect with `--aggregate`",
                hint="use `--fraction` or `--sampler`, or run the app with `windlass flower`",
            )
        sent: set[str] = set()
        for content in {id(message.content): message.content for message in messages}.values():
            for name, record in content.items():
                if not isinstance(record, ArrayRecord):
                    sent.update(record)
                elif [array.data for array in record.values()] != [array.data for array in model.values()]:
                    sent.add(name)
        if settings := ", ".join(sorted(sent - {"server-round"})):
            warn(
                "flower-setting",
                f"{self._name} sends {settings} to its clients, which has no effect with `--aggregate`",
                hint="configure the clients in the script or with flags, or use `windlass flower`",
            )


def _record(arrays: NamedArrays) -> ArrayRecord:
    return ArrayRecord({name: Array(array) for name, array in arrays.items()})


def _filter_log(record: logging.LogRecord) -> bool:
    """Hides Flower's progress lines, except the one that explains why a custom strategy hangs."""
    return record.levelno > logging.INFO or str(record.msg).startswith("Waiting for nodes")
