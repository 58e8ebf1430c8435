"""Warns about a loss that is not a mean over the examples, for which averaged gradients are not exact."""

import itertools
from collections.abc import Iterator
from typing import Any

from ..._errors import warn
from ..._runtime import _agreement
from .. import _compat

# A loss that is accumulated over time steps can have very many terms.
_NODES_MAX = 64


def check_loss(loss: Any, examples: int, parameter_shapes: set[tuple[int, ...]], key: str | None) -> None:
    """Call this before the backward pass. `key` names the step, if all workers' batches have one size."""
    factors = []
    for node, factor in itertools.islice(_terms(getattr(loss, "grad_fn", None)), _NODES_MAX):
        shape = _compat.summed_shape(node)
        # A sum over a parameter is a penalty, which is the same on all workers.
        is_manual_sum = shape is not None and shape not in parameter_shapes
        if _compat.is_summed(node) or is_manual_sum:
            factors.append(factor)
        is_over_batch = is_manual_sum and examples > 2 and (shape or ())[:1] == (examples,)
        if _compat.is_summed(node) and factor == 1 or is_over_batch and factor in (0.5, 1):
            warn(
                'the loss is summed over the batch, as with reduction="sum", but gradients are averaged over '
                "the workers, so they are smaller than those of the joined batch",
                hint="take the mean, or multiply the loss by windlass.world_size()",
            )
        elif _compat.has_unequal_weights(node):
            warn(
                "the loss has class weights or ignores some targets, so each worker normalizes it by its own "
                "batch, as under DDP, and the gradient differs from that of the joined batch",
                hint=_agreement.NORMALIZE_HINT,
            )
    if factors and key is not None:
        _agreement.record("loss factors", key, factors)


def _terms(root: Any) -> Iterator[tuple[Any, float]]:
    """Yields the autograd nodes that the loss is a linear combination of, with their absolute factors."""
    pending = [] if root is None else [(root, 1.0)]
    while pending:
        node, factor = pending.pop()
        yield node, factor
        if (own := _compat.constant_factor(node)) is not None:
            pending += [(child, factor * abs(own)) for child, _ in node.next_functions if child is not None]
