"""Warns about a loss that is not a mean over the examples, for which averaged gradients are not exact."""

import itertools
import math
from collections import deque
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
# The operations through which a batch meets the parameters.
_LAYERS = ("Addmm", "Mm", "Bmm", "Convolution", "Embedding", "Index", "Compiled")
# The operations along a dimension that cannot be split among workers.
_NOT_ADDITIVE = ("Topk", "Cumsum", "Logcumsumexp", "Logsumexp", "Softmax", "LogSoftmax", "Std", "Var")
_NOT_ADDITIVE_OVERALL = ("MaxBackward1", "MinBackward1", "MedianBackward0")

Factors = tuple[float, ...]


def is_check_due(steps: int) -> bool:
    """Whether the loss is inspected after this many steps."""
    return steps < _FIRST_STEPS or steps % _INTERVAL == 0


class LossCheck:
    """Reads from the autograd graph how the loss reduces its batch."""

    def __init__(self) -> None:
        # The factors of each sum so far. One that follows the batch, such as a token count, varies.
        self._sum_factors: dict[int, list[float]] = {}

    def run(self, loss: Any, examples: int, parameter_shapes: set[tuple[int, ...]], key: str | None) -> None:
        """Call this before the backward pass. `key` names the step, if all workers' batches have one size."""
        element_weights = []
        terms = itertools.islice(_terms(getattr(loss, "grad_fn", None)), _NODES_MAX)
        for place, (node, factors) in enumerate(terms):
            if _compat.has_unequal_weights(node):
                warn(
                    "the loss has class weights or ignores some targets, so each worker normalizes it by its "
                    "own batch, as under DDP, and the gradient differs from that of the joined batch",
                    hint=_agreement.NORMALIZE_HINT,
                )
            elif _is_function_of_mean(node, parameter_shapes):
                warn(
                    "the loss is a nonlinear function of a mean over the batch, such as an RMSE, so its "
                    "gradient differs from that of the joined batch, as it does under DDP",
                    hint="to match a single process, train on the mean itself",
                )
            elif count := _compat.averaged_elements(node):
                element_weights.append(math.prod(factors) / count)
            elif _compat.is_summed(node):
                element_weights.append(math.prod(factors))
                self._check_sum(place, factors, examples)
            elif (shape := _compat.summed_shape(node)) and not _is_penalty(node, shape, parameter_shapes):
                factors += (abs(_compat.constant_factor(node.next_functions[0][0]) or 1),)
                element_weights.append(math.prod(factors))
                if examples > 1:
                    self._check_sum(place, factors, examples)
        if examples > 1 and _relates_examples(getattr(loss, "grad_fn", None), examples):
            warn(
                "the loss relates the examples of a batch to each other, as a contrastive or a ranking loss "
                "does, but each worker sees only its own batch, as under DDP",
                hint="give each worker as many examples per batch as the loss should compare",
            )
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
                'the loss is summed over the batch, as with reduction="sum", but gradients are averaged over '
                "the workers, so they are smaller than those of the joined batch",
                hint="divide it by the batch size, or multiply it by windlass.world_size()",
            )


def _is_penalty(node: Any, shape: tuple[int, ...], parameter_shapes: set[tuple[int, ...]]) -> bool:
    """Whether a sum covers one parameter, or several in one vector, and so is the same on all workers."""
    is_vector = len(shape) == 1 and any(source.name() == "CatBackward0" for source in _nearest(node))
    return (is_vector or shape in parameter_shapes) and not _is_activation(node)


def _is_function_of_mean(node: Any, parameter_shapes: set[tuple[int, ...]]) -> bool:
    if not node.name().startswith(("SqrtBackward", "PowBackward0", "LogBackward", "Log10", "ExpBackward")):
        return False
    inner = itertools.islice(_terms(node.next_functions[0][0]), _NODES_MAX)
    counts = {_compat.averaged_elements(term) for term, _ in inner}
    return bool(counts - {None, *map(math.prod, parameter_shapes)})


def _relates_examples(root: Any, examples: int) -> bool:
    return _forms_pairs(root, examples) or any(
        _spans_batch(node, examples) for node in _nearest(root, until=_LAYERS)
    )


def _spans_batch(node: Any, examples: int) -> bool:
    """Whether an operation ranks or normalizes the examples of a batch, or divides by a sum over them."""
    if node.name() == "DivBackward0" and not _compat.output_shape(node):
        return _is_activation(node.next_functions[1][0])
    if not node.name().startswith(_NOT_ADDITIVE + _NOT_ADDITIVE_OVERALL):
        return False
    shape = _compat.output_shape(*node.next_functions[0])
    return shape[:1] == (examples,) and 0 in _compat.dimensions_of(node, len(shape)) and _is_activation(node)


def _forms_pairs(root: Any, examples: int) -> bool:
    """Whether the loss forms all pairs of a batch's embeddings, or their covariance."""
    # Two augmented views of a batch are often concatenated.
    sizes, shapes = {examples, 2 * examples}, set()
    for node in _nearest(root):
        shapes.add(_compat.output_shape(node))
        if node.name().startswith(("MmBackward", "CdistBackward", "EuclideanDist")):
            left, right = (sorted(_compat.output_shape(*edge)) for edge in node.next_functions)
            are_embeddings = all(_is_activation(child) for child, _ in node.next_functions)
            if are_embeddings and left == right and len(left) == 2 and sizes.intersection(left):
                return True
    # Broadcasting forms the pairs without a matrix product.
    widths = {shape[2:] for shape in shapes}
    return any({(n, 1, *width), (1, n, *width), (n, n)} <= shapes for n in sizes for width in widths)


def _is_activation(node: Any) -> bool:
    return any(source.name().startswith(_LAYERS) for source in _nearest(node))


def _nearest(root: Any, until: tuple[str, ...] = ()) -> Iterator[Any]:
    """Yields a bounded number of autograd nodes, nearest first, and none behind those named in `until`."""
    pending, seen = deque([root]), {None}
    while pending and len(seen) <= _NODES_MAX:
        if (node := pending.popleft()) not in seen:
            seen.add(node)
            yield node
            if not node.name().startswith(until):
                pending.extend(child for child, _ in node.next_functions)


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
