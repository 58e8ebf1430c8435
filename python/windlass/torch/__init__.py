"""Trains a PyTorch model together with other workers, from the loop that it has."""

import hashlib
import sys
import warnings
from collections.abc import Callable
from typing import Any, Literal

import numpy as np
import torch

from .._launcher import is_alone, launcher, rank
from .._run import Run
from .._windlass import Refused
from ._data import deal
from ._group import Follower, Group
from ._optim import Settings, on_servers
from ._overlap import Overlap, gradient_of
from ._resume import Bookmark, Moments

__all__ = ["finish", "join"]


def _trained(model: torch.nn.Module, buffers: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """The parameters that are trained, and the buffers that go with them, such as running means."""
    named = {name: p for name, p in model.named_parameters() if p.requires_grad}
    # Counters stay with their worker, and so do masks: the change of an infinite value is no number.
    means = {name: b for name, b in model.named_buffers() if b.is_floating_point() and b.isfinite().all()}
    return named, means if buffers == "mean" else {}


class _Shared:
    """The tensors of a model that are trained together, and the run."""

    def __init__(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        share: str,
        buffers: str,
        examples: int,
        evaluate: Callable[[Any], Any] | None,
        group: Group | None,
    ) -> None:
        named, means = _trained(model, buffers)
        self._frozen = {name: p for name, p in model.named_parameters() if not p.requires_grad}
        self._overlap: Overlap | None = None
        # The learning rate of a push that has begun during the backward pass.
        self._rate: float | None = None
        self._group = group
        self._named, self._parameters = named, list(named.values())
        self._has_warned = False
        self._tensors = [tensor.detach() for tensor in (*self._parameters, *means.values())]
        found = launcher()
        is_local = found is not None and (found.every_steps, found.every_seconds) != (None, None)
        if is_local and share == "gradients":
            raise Refused("with --every workers share updates, not gradients")
        server = None if is_local or group or share == "updates" else on_servers(optimizer)
        if server is None and share == "gradients":
            raise Refused(
                f"the servers have no {type(optimizer).__name__} with these settings: share updates"
            )
        self.has_server_optimizer = server is not None
        options: dict[str, Any] = {"untrained": _digest(list(self._frozen.values()))}
        if server is not None:
            name, rules = server
            strays = [name for name, p in named.items() if id(p) not in rules]
            if strays:
                raise Refused(
                    f"the optimizer has no {strays[0]}: freeze it by requires_grad_(False), or add it"
                )
            of = [rules[id(p)] for p in self._parameters]
            by = [{"by": "optimizer", "rate": rate, "weight_decay": decay} for rate, decay in of]
            is_one = len(set(of)) == 1 and not means
            options |= {"optimizer": name, "updates": [] if is_one else by + [{"by": "change"}] * len(means)}
            self._settings = Settings(optimizer)
        elif is_local and means:
            # Running means are averaged, whatever the servers make of the parameters.
            options["updates"] = [{"by": "optimizer", "rate": 1.0}] * len(named) + [{"by": "change"}] * len(
                means
            )
        arrays = dict(zip((*named, *means), self._arrays(), strict=True))
        if evaluate is not None:
            if buffers == "own" and any(b.is_floating_point() for b in model.buffers()):
                raise Refused('evaluate= needs the running means of the model: leave out buffers="own"')
            options["evaluate"] = lambda arrays: self._score(model, arrays, evaluate)
        self.run = Run(arrays, examples=examples, **options)
        self._mine = np.empty_like(self.run.values)
        sizes, shapes = [t.numel() for t in self._tensors], [t.shape for t in self._tensors]
        parts = [torch.split(torch.from_numpy(flat), sizes) for flat in (self._mine, self.run.values)]
        self._parts, self._values = ([p.view(s) for p, s in zip(part, shapes, strict=True)] for part in parts)
        self._is_rounded = any(t.dtype != torch.float32 for t in self._tensors)
        self._take(self._values)
        self.run.current, self.run.is_astray = self._arrays, False
        if any(tensor.dtype == torch.float64 for tensor in self._tensors):
            _note("the servers keep float32, so that parameters in float64 lose digits")
        self.bookmark = Bookmark(self.run.step)
        self._moments = None if server is not None else Moments(optimizer, self.run.step)

    def _arrays(self) -> list[Any]:
        return [tensor.cpu().float().numpy() for tensor in self._tensors]

    @torch.no_grad()
    def _score(self, model: torch.nn.Module, arrays: list[Any], evaluate: Callable[[Any], Any]) -> Any:
        torch._foreach_copy_(self._tensors, [torch.from_numpy(array) for array in arrays])
        return evaluate(model.eval())

    @torch.no_grad()
    def _take(self, values: list[Any]) -> None:
        torch._foreach_copy_(self._tensors, values)
        if self._is_rounded and not self.has_server_optimizer and self.run.start is self.run.values:
            # Else each push would have the rounding of what the model was given.
            torch._foreach_copy_(self._parts, self._tensors)
            self.run.start = self._mine.copy()

    @torch.no_grad()
    def share(self, examples: int) -> None:
        """Shares how the local optimizer has changed the values, when that is due."""
        is_due = self.run.is_due(examples)
        if is_due:
            self._check_frozen()
            self.bookmark.keep(self.run.step)
            torch._foreach_copy_(self._parts, self._tensors)
            self.run.share_flat(self._mine)
            self._take(self._parts)
            if self._moments is not None:
                self._moments.keep()
        if self._group is not None:
            self._group.tell(is_due, self.run.is_over)
            if is_due:
                self._group.spread(self._tensors)

    def lead(self, found: Any) -> None:
        """Gives the other processes of this worker their place, and the values to begin with."""
        if self._group is not None:
            self._group.tell(found.rank, found.size, found.seed, self.bookmark.batches, self.bookmark.steps)
            self._group.spread(self._tensors)

    @torch.no_grad()
    def finish(self) -> None:
        """Gives the model the result, when all have done their part."""
        if self._overlap is not None:
            self._overlap.remove()
        torch._foreach_copy_(self._parts, self._tensors)
        self.run.finish_flat(self._mine)
        torch._foreach_copy_(self._tensors, self._values)
        self.bookmark.forget()
        if self._moments is not None:
            self._moments.forget()
        if self._group is not None:
            self._group.spread(self._tensors)

    @torch.no_grad()
    def push(self, examples: int) -> None:
        """Lets the servers make a step of the gradients."""
        rate = self._settings.rate()
        unused = next((name for name, p in self._named.items() if p.grad is None), None)
        if unused and not self._has_warned:
            self._has_warned = True
            _note(f'{unused} has no gradient; weight decay and momentum move it, unless share="updates"')
        self.bookmark.keep(self.run.step)
        self._check_frozen()
        if self._overlap is None:
            changes = self._changes_of_means()
            pieces = [piece.numpy().ravel() for piece in (*map(gradient_of, self._parameters), *changes)]
        else:
            self._begin_overlapped(rate)
            self._overlap.complete()
            pieces, self._rate = [self._mine], None
        self.run.push_flat(pieces, examples, rate=rate)
        self._take(self._values)

    def overlap(self, examples: Callable[[], int]) -> None:
        """From now on gradients leave during the backward pass."""

        def send_from(parameter: int) -> None:
            rate = self._settings.rate()
            self._begin_overlapped(rate)
            self.run.push_from(parameter, self._mine, examples(), rate)

        self._overlap = Overlap(self._named, self._parts, send_from)

    def _begin_overlapped(self, rate: float) -> None:
        if self._rate is None:
            # Running means are the last variables, and so the first to leave.
            self._changes_of_means()
            self._rate = rate
        elif self._rate != rate:
            raise Refused(
                "with overlap=True the rate is that at backward(): change it after optimizer.step()"
            )

    def _changes_of_means(self) -> list[Any]:
        """Writes how the running means have changed into their parts of the push, and returns these."""
        count = len(self._parameters)
        means = zip(self._tensors[count:], self._values[count:], self._parts[count:], strict=True)
        return [part.copy_(value - mean.cpu()) for mean, value, part in means]

    def _check_frozen(self) -> None:
        for name, parameter in self._frozen.items():
            if parameter.requires_grad:
                raise Refused(f"{name} was frozen at join(), so that it is not shared: unfreeze it before")


def _digest(tensors: list[Any]) -> str:
    """What tells whether workers have the same values; empty if there are none."""
    digest = hashlib.blake2b(digest_size=8)
    for tensor in tensors:
        # A single value has no dimension that could be seen as bytes.
        digest.update(tensor.detach().cpu().reshape(-1).view(torch.uint8).numpy().tobytes())
    return digest.hexdigest() if tensors else ""


def _note(sentence: str) -> None:
    print(f"note: {sentence}", file=sys.stderr)


def _catch_up(optimizer: torch.optim.Optimizer, scheduler: Any, steps: int) -> None:
    """Takes a scheduler past the steps that were made before this script was started."""
    if scheduler is not None:
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # of steps without the optimizer
            for _ in range(steps):
                scheduler.step()
    elif steps and "initial_lr" in optimizer.param_groups[0]:
        _note(f"{steps} steps are left out; a scheduler that steps with each needs join(scheduler=...)")


_shared: _Shared | Follower | None = None


def join(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    loader: Any = None,
    *,
    share: Literal["auto", "gradients", "updates"] = "auto",
    buffers: Literal["mean", "own"] = "mean",
    evaluate: Callable[[Any], Any] | None = None,
    scheduler: Any = None,
    overlap: bool = False,
) -> Any:
    """Trains the model together with the other workers: each `optimizer.step()` shares what was learned.

    Returns the loader with this worker's part of the data. The model begins with the values of worker 0. If
    the servers have the optimizer, workers push gradients, and else how their own optimizers have changed the
    values; `share` chooses. With `buffers="own"` running means and the like stay with their worker.
    `evaluate(model)` returns an accuracy, or numbers by name. Another process calls it during the training.
    A `scheduler` that steps with the optimizer goes on where it was when the script is started again.
    With `overlap` gradients leave during `backward()`; they must not be accumulated, clipped or scaled then.
    """
    global _shared
    if is_alone():
        return loader
    group = Group.found()
    if group is not None and not group.leads:
        named, means = _trained(model, buffers)
        _shared = follower = Follower(
            group, [t.detach() for t in (*named.values(), *means.values())], optimizer
        )
        _catch_up(optimizer, scheduler, follower.steps)
        return None if loader is None else deal(loader).join(follower, follower.batches)
    found = launcher()
    if group is not None:
        group.tell(found is not None and found.is_evaluator)
    data: Any = getattr(loader, "dataset", None)
    examples = len(data) if hasattr(data, "__len__") else 0
    _shared = shared = _Shared(model, optimizer, share, buffers, examples, evaluate, group)
    shared.lead(found)
    bookmark = shared.bookmark
    _catch_up(optimizer, scheduler, bookmark.steps)
    mine = None if loader is None else deal(loader).join(shared.run, bookmark.batches)

    def given() -> int:
        return 1 if mine is None else max(mine.given, 1)

    def count_step() -> int:
        """Returns the examples of the step."""
        examples = given()
        bookmark.steps += 1
        if mine is not None:
            bookmark.batches, mine.given = mine.batches, 0
        return examples

    if not shared.has_server_optimizer:
        optimizer.register_step_post_hook(lambda *_: shared.share(count_step()))
        return mine

    if overlap:
        shared.overlap(given)

    def step(closure: Callable[[], Any] | None = None) -> Any:
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        shared.push(count_step())
        # Schedulers ask whether there was a step.
        optimizer._opt_called = True  # type: ignore[attr-defined]
        return loss

    # Else schedulers would wrap it to learn that, which they can only do with a method.
    step._wrapped_by_lr_sched = True  # type: ignore[attr-defined]
    # A GradScaler would leave it to a fused optimizer to unscale the gradients.
    optimizer._step_supports_amp_scaling = False  # type: ignore[attr-defined]
    optimizer.step = step  # type: ignore[method-assign]
    return mine


def finish(model: torch.nn.Module) -> bool:
    """Waits for the other workers, and gives the model the result. True in one worker, which may save it."""
    if _shared is not None:
        _shared.finish()
    return rank() == 0 and not isinstance(_shared, Follower)
