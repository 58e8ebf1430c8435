"""Calls a custom `aggregate_train` on rank 0, for the rule in `_relay.py`."""

import dataclasses
from typing import Any

from flwr.app import ConfigRecord

from .._errors import warn
from .._state import _attributes, _random
from . import _records
from ._app import App
from ._journal import Journal, Phase
from ._model import Model


@dataclasses.dataclass
class CustomAggregation:
    """A strategy's own aggregation. It runs once per round, and its result stands after a rollback."""

    app: App
    strategy: Any
    configs: dict[Phase, ConfigRecord]
    journal: Journal
    model: Model

    def __post_init__(self) -> None:
        self._initial = _attributes.dumps(self.strategy)

    def aggregate(self, round_: int) -> None:
        """Passes the errors and the cohort's replies to the strategy, and publishes its result."""
        journal, name = self.journal, type(self.strategy).__name__
        # A round without a quorum has closed without asking for a result.
        cohort = journal.cohort(round_) or []
        replies = {client: r for client, r in journal.replies(round_, "train").items() if "error" in r}
        replies |= {client: journal.complete_reply(round_, client) for client in cohort}
        # Noise for differential privacy must not follow from the run's seed.
        with self.app.generators_lock, _random.unpredictable():
            arrays, metrics = self.strategy.aggregate_train(round_, _records.decode_replies(replies))
        owner = f"the result of {name}.aggregate_train in round {round_}"
        values = None if arrays is None else self.model.pack(arrays, owner)
        if values is not None and not cohort:
            warn(
                "incomplete-round",
                f"{owner} is ignored, because the round has closed without enough updates",
                hint="return None for the arrays if no client has succeeded",
            )
        aggregate = {
            "model": values if cohort else None,
            "metrics": None if metrics is None else dict(metrics),
            "attributes": _attributes.dumps(self.strategy, self._initial),
            "configs": {phase: dict(config) for phase, config in self.configs.items()},
        }
        journal.write_aggregate(round_, aggregate)

    def restore(self, round_: int) -> None:
        """Returns a new strategy to its state after it aggregated this round."""
        aggregate = self.journal.aggregate(round_)
        _attributes.restore(self.strategy, aggregate["attributes"], self._initial)
        for phase, config in self.configs.items():
            config.clear()
            config.update(aggregate["configs"][phase])
