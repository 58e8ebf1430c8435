"""Warns about a loss that is not a mean over the examples, for which averaged gradients are not exact."""

import itertools
import math
from collections.abc import Iterator
from typing import Any

from ..._errors import warn
from ..._runtime import _agreement
from ..._runtime._launcher import world_size
from .. import _compat

# The loss is inspected in the first steps of a training, and then at an interval.
_FIRST_STEPS, _INTERVAL = 3, 25
# A loss that is accumulated over time steps can have very many terms.
_NODES_MAX = 64

Factors = tuple[float, ...]


def is_check_due(steps: int) -> bool:
    """Whether the loss is inspected after this many steps."""
    return steps < _FIRST_STEPS or steps % _INTERVAL == 0


class LossCheck:
    """A check of the reduction that the loss declares in the autograd graph."""

    def __init__(self) -> None:
        # The factors of each sum so far. One that follows the batch, such as a token count, varies.
        self._sum_factors: dict[int, list[float]] = {}

    def run(self, loss: Any, examples: int, key: str | None) -> None:
        """Call this before the backward pass. `key` names the step, if all workers' batches have one size."""
        element_weights = []
        terms = itertools.islice(_terms(getattr(loss, "grad_fn", None)), _NODES_MAX)
        for place, (node, factors) in enumerate(terms):
            if _compat.has_unequal_weights(node):
                warn(
                    "loss-normalization",
                    "the loss has class weights or ignores some targets, so each worker normalizes it by its "
                    "own batch, as under DDP, and the gradient differs from that of the joined batch",
                    hint=_agreement.NORMALIZE_HINT,
                )
            elif count := _compat.averaged_elements(node):
                element_weights.append(math.prod(factors) / count)
            elif _compat.is_summed(node):
                element_weights.append(math.prod(factors))
                # The input of a penalty is a parameter, which is the same on all workers.
                if not any(hasattr(child, "variable") for child, _ in node.next_functions):
                    self._check_sum(place, factors, examples)
            elif node.name() == "SumBackward0":
                inner = _compat.constant_factor(node.next_functions[0][0]) or 1
                element_weights.append(math.prod(factors) * abs(inner))
        if element_weights and key is not None:
            _agreement.record("loss factors", key, element_weights)

    def _check_sum(self, place: int, factors: Factors, examples: int) -> None:
        divisors = [1 / (factor * examples) for factor in factors if factor != 1]
        seen = self._sum_factors.setdefault(place, [])
        if len(seen) == _FIRST_STEPS:
            return
        seen.append(math.prod(factors))
        if world_size() in factors or any(math.isclose(d, round(d), rel_tol=1e-5) for d in divisors):
            return
        if len(set(seen)) == 1 and (not divisors or len(seen) == _FIRST_STEPS):
            warn(
                "summed-loss",
                'the loss is summed over the batch with reduction="sum", but gradients are averaged over '
                "the workers, so they are smaller than those of the joined batch",
                hint="divide it by the batch size, or multiply it by windlass.world_size()",
            )


def _terms(root: Any) -> Iterator[tuple[Any, Factors]]:
    """Yields the autograd nodes that the loss is a linear combination of, with their absolute factors."""
    pending: list[tuple[Any, Factors]] = [] if root is None else [(root, ())]
    while pending:
        node, factors = pending.pop()
        yield node, factors
        if (own := _compat.constant_factor(node)) is not None:
            pending += [
                (child, (*factors, abs(own))) for child, _ in node.next_functions if child is not None
            ]
