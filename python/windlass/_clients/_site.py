"""Trains the one client of a site, with the strategy that the sites of other scripts use too."""

import functools
import math
from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .. import _session
from .._errors import note, refused
from .._runtime._client_state import SiteStates
from .._runtime._launcher import Launcher
from .._state._layout import Arrays, Flat
from .._state._replica import Kind, Named, Replica
from .._strategies import Site
from ._fit import ClientFunction
from ._loop import Diverged, Update


def train_at_site(
    link: Launcher,
    function: ClientFunction,
    values: Flat,
    clients: int,
    evaluate: Callable[[Arrays], Any] | None,
) -> None:
    """Trains in every round of the study, and leaves its final model in `values`."""
    if link.local_epochs > 1 or link.takes_local_steps:
        raise refused(
            "the study uses `--local-epochs` or `--sync-every`, which cannot apply to train_clients()",
            hint="ask the organizer for a run without that flag, and set the epochs in the function",
        )
    if link.has_client_privacy and function.statistics:
        raise refused(
            "`--dp-clip` cannot add noise to integer arrays or running statistics",
            hint="omit them, and replace BatchNorm with GroupNorm or LayerNorm",
        )
    model = _GlobalModel(function, values)
    validate = None if evaluate is None else functools.partial(model.validate, link, evaluate)
    site = _session.begin(model, "updates", validate=validate, resume=False)
    # A script that only validates the models of a complete run exits here.
    site.prepare()
    assert isinstance(site, Site)
    if not site.is_over:
        _train(site, function, model, clients)
    site.finish()


def _train(site: Site, function: ClientFunction, model: "_GlobalModel", clients: int) -> None:
    client, has_rounds = site.client.worker(), site.launcher.mode == "fedavg"
    note(f"this site is client {client}, and trains until the study ends")
    counts = {"client": client, "clients": max(clients, client + 1)}
    if has_rounds:
        counts["cohort"] = counts["clients"]
    states = SiteStates(site.launcher.directory)
    while not site.is_over:
        round_ = site.pusher.step if has_rounds else states.next_round()
        try:
            update, state = function.train(
                model.values, counts | {"round": round_}, states.load(round_), site.client
            )
            states.save(round_, state)
            model.training_examples = update.weight
        except Diverged:
            update = Update(np.full_like(model.values, np.nan), 1, math.nan)
        if not site.push_update(*update):
            states.undo(round_)


class _GlobalModel(Replica):
    """The study's current model, as views of one buffer."""

    is_copy = True

    def __init__(self, function: ClientFunction, values: Flat) -> None:
        self.values, self._function = values, function
        places = zip(function.variables, function.layout.slices, strict=True)
        self._arrays = {name: values[place].reshape(shape) for (name, shape), place in places}
        # This is 0 until the client has trained.
        self.training_examples = 0

    def _all_kinds(self) -> dict[str, Kind]:
        return {
            name: Kind.STATISTIC if index in self._function.statistics else Kind.PARAMETER
            for index, name in enumerate(self._arrays)
        }

    def dtypes(self) -> dict[str, str]:
        return dict(zip(self._arrays, self._function.layout.dtypes, strict=True))

    def read(self, names: Collection[str]) -> Named:
        return {name: self._arrays[name] for name in names}

    def write(self, arrays: Mapping[str, NDArray[Any]]) -> None:
        for name, array in arrays.items():
            self._arrays[name][...] = array

    def validate(self, link: Launcher, evaluate: Callable[[Arrays], Any]) -> Any:
        """Returns the result of `evaluate` with its weight. A result without weight is not sent."""
        result = evaluate(self._function.layout.unpack(self.values))
        if isinstance(result, tuple):
            return result
        if link.client is None or link.client.validates_only():
            raise refused(
                "`--validate-only` requires the number of examples that evaluate= has used",
                hint='for example, return {"accuracy": correct / total}, total',
            )
        return result, self.training_examples
