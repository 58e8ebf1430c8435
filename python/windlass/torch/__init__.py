"""Distributed training of a PyTorch model, without changes to its training loop."""

import hashlib
import warnings
from collections.abc import Callable
from typing import Any, Literal

import numpy as np
import torch

from .._errors import refused, warn
from .._launcher import Launcher, is_alone, launcher, rank, worker_info
from .._run import Run
from ._data import partition
from ._group import Follower, Group
from ._optim import USE_LOCAL_OPTIMIZER, Hyperparameters, server_equivalent
from ._overlap import Overlap, gradient_of
from ._resume import DataCursor, OptimizerSnapshot

__all__ = ["finish", "join"]


def _synced_tensors(model: torch.nn.Module, buffers: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the trainable parameters, and the buffers to average, such as BatchNorm statistics."""
    parameters = {name: p for name, p in model.named_parameters() if p.requires_grad}
    # Integer counters stay local. So do masks with infinite elements, whose updates would be NaN.
    floats = {name: b for name, b in model.named_buffers() if b.is_floating_point() and b.isfinite().all()}
    return parameters, floats if buffers == "mean" else {}


class _ModelSync:
    """Keeps a model's tensors synchronized with the run."""

    def __init__(
        self,
        connection: Launcher,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        share: str,
        buffers: str,
        examples: int,
        evaluate: Callable[[Any], Any] | None,
        group: Group | None,
    ) -> None:
        named, averaged = _synced_tensors(model, buffers)
        self._frozen = {name: p for name, p in model.named_parameters() if not p.requires_grad}
        self._overlap: Overlap | None = None
        # The learning rate of a push that started during the backward pass.
        self._overlapped_lr: float | None = None
        self._group = group
        self._named, self._parameters = named, list(named.values())
        self._has_warned = False
        self._tensors = [tensor.detach() for tensor in (*self._parameters, *averaged.values())]
        local_steps = connection.takes_local_steps
        if local_steps and share == "gradients":
            raise refused(
                'share="gradients" cannot be used with `--sync-every`, where workers send updates',
                hint='remove share="gradients" from join()',
            )
        server = None if local_steps or group or share == "updates" else server_equivalent(optimizer)
        if server is None and share == "gradients":
            raise refused(
                f"the servers cannot run {type(optimizer).__name__} with these settings",
                hint=USE_LOCAL_OPTIMIZER,
            )
        self.has_server_optimizer = server is not None
        options: dict[str, Any] = {"untrained": _digest(list(self._frozen.values()))}
        # Buffers are averaged, whichever optimizer the servers apply to the parameters.
        buffer_rules = [{"by": "change"}] * len(averaged)
        if server is not None:
            missing = [name for name, p in named.items() if id(p) not in server.rules]
            if missing:
                raise refused(
                    f"{missing[0]} requires a gradient but is not in the optimizer",
                    hint="add it to the optimizer, or freeze it with requires_grad_(False)",
                )
            settings = [server.rules[id(p)] for p in self._parameters]
            rules = [{"by": "optimizer", "rate": ratio, "weight_decay": decay} for ratio, decay in settings]
            is_uniform = len(set(settings)) == 1 and not averaged
            options |= {"optimizer": server.spec, "updates": [] if is_uniform else rules + buffer_rules}
            self._hyperparameters = Hyperparameters(optimizer)
        elif local_steps and averaged:
            options["updates"] = [{"by": "optimizer", "rate": 1.0}] * len(named) + buffer_rules
        arrays = dict(zip((*named, *averaged), self._arrays(), strict=True))
        if evaluate is not None:
            if buffers == "own" and any(b.is_floating_point() for b in model.buffers()):
                raise refused(
                    'evaluate= needs the model\'s buffers, but buffers="own" keeps them on the workers',
                    hint='remove either buffers="own" or evaluate= from join()',
                )
            options["evaluate"] = lambda arrays: self._load_and_evaluate(model, arrays, evaluate)
        self.run = Run(arrays, examples=examples, **options)
        # The flat buffer that is sent. Both it and the received parameters have one view per tensor.
        self._local = np.empty_like(self.run.values)
        self._local_views, self._server_views = self._views(self._local), self._views(self.run.values)
        self._has_other_dtypes = any(t.dtype != torch.float32 for t in self._tensors)
        self._load(self._server_views)
        self.run.current, self.run.needs_initial_sync = self._arrays, False
        if any(tensor.dtype == torch.float64 for tensor in self._tensors):
            warn(
                "float64 parameters lose precision, because the servers store float32",
                hint="convert the model with model.float()",
            )
        self.cursor = DataCursor(connection, self.run.step)
        self._snapshot = OptimizerSnapshot(connection, optimizer, self.run.step) if server is None else None

    def _arrays(self) -> list[Any]:
        return [tensor.cpu().float().numpy() for tensor in self._tensors]

    def _views(self, flat: Any) -> list[Any]:
        pieces = torch.split(torch.from_numpy(flat), [tensor.numel() for tensor in self._tensors])
        return [piece.view(tensor.shape) for piece, tensor in zip(pieces, self._tensors, strict=True)]

    @torch.no_grad()
    def _load_and_evaluate(
        self, model: torch.nn.Module, arrays: list[Any], evaluate: Callable[[Any], Any]
    ) -> Any:
        torch._foreach_copy_(self._tensors, [torch.from_numpy(array) for array in arrays])
        return evaluate(model.eval())

    @torch.no_grad()
    def _load(self, views: list[Any]) -> None:
        torch._foreach_copy_(self._tensors, views)
        if self._has_other_dtypes and not self.has_server_optimizer and self.run.base is self.run.values:
            # Measure the next update from the rounded parameters, so that it excludes the rounding error.
            torch._foreach_copy_(self._local_views, self._tensors)
            self.run.base = self._local.copy()

    @torch.no_grad()
    def share_update(self, examples: int) -> None:
        """Sends the local optimizer's update if a synchronization is due."""
        is_due = self.run.is_due(examples)
        if is_due:
            self._check_frozen()
            self.cursor.save(self.run.step)
            torch._foreach_copy_(self._local_views, self._tensors)
            self.run.share_flat(self._local)
            self._load(self._local_views)
            if self._snapshot is not None:
                self._snapshot.save_if_due()
        if self._group is not None:
            self._group.broadcast_ints(is_due, self.run.is_over)
            if is_due:
                self._group.broadcast_tensors(self._tensors)

    def start_followers(self) -> None:
        """Sends this worker's rank, data position and initial parameters to its other processes."""
        if self._group is not None:
            self._group.broadcast_ints(*worker_info(), self.cursor.batches, self.cursor.steps)
            self._group.broadcast_tensors(self._tensors)

    @torch.no_grad()
    def finish(self) -> None:
        """Waits for all workers, and loads the final parameters."""
        if self._overlap is not None:
            self._overlap.remove()
        torch._foreach_copy_(self._local_views, self._tensors)
        self.run.finish_flat(self._local)
        torch._foreach_copy_(self._tensors, self._server_views)
        self.cursor.delete()
        if self._snapshot is not None:
            self._snapshot.delete()
        if self._group is not None:
            self._group.broadcast_tensors(self._tensors)

    @torch.no_grad()
    def push_gradients(self, examples: int) -> None:
        """Sends the gradients to the servers' optimizer, and loads the updated parameters."""
        lr = self._hyperparameters.current_lr()
        unused = next((name for name, p in self._named.items() if p.grad is None), None)
        if unused and not self._has_warned:
            self._has_warned = True
            warn(
                f"{unused} has no gradient, but the servers still apply weight decay and momentum to it",
                hint=f"to skip it as PyTorch does, {USE_LOCAL_OPTIMIZER}",
            )
        self.cursor.save(self.run.step)
        self._check_frozen()
        if self._overlap is None:
            deltas = self._buffer_deltas()
            pieces = [piece.numpy().ravel() for piece in (*map(gradient_of, self._parameters), *deltas)]
        else:
            self._begin_overlapped_push(lr)
            self._overlap.complete()
            pieces, self._overlapped_lr = [self._local], None
        self.run.push_flat(pieces, examples, lr=lr)
        self._load(self._server_views)

    def enable_overlap(self, examples: Callable[[], int]) -> None:
        """Starts sending gradients during the backward pass."""

        def send_from(parameter: int) -> None:
            lr = self._hyperparameters.current_lr()
            self._begin_overlapped_push(lr)
            self.run.push_from(parameter, self._local, examples(), lr)

        self._overlap = Overlap(self._named, self._local_views, send_from)

    def _begin_overlapped_push(self, lr: float) -> None:
        if self._overlapped_lr is None:
            # Buffers are the last variables, so they are sent first.
            self._buffer_deltas()
            self._overlapped_lr = lr
        elif self._overlapped_lr != lr:
            raise refused(
                "the learning rate changed between backward() and optimizer.step()",
                hint="change it after optimizer.step(), or remove overlap=True",
            )

    def _buffer_deltas(self) -> list[Any]:
        """Writes the change in each averaged buffer into the push, and returns those views."""
        first = len(self._parameters)
        rows = zip(self._tensors[first:], self._server_views[first:], self._local_views[first:], strict=True)
        return [view.copy_(received - buffer.cpu()) for buffer, received, view in rows]

    def _check_frozen(self) -> None:
        for name, parameter in self._frozen.items():
            if parameter.requires_grad:
                raise refused(
                    f"{name} was frozen at join(), so it is not synchronized and cannot be trained",
                    hint="unfreeze it before join()",
                )


def _digest(tensors: list[Any]) -> str:
    """Returns a hash with which workers compare their frozen parameters, or "" if there are none."""
    digest = hashlib.blake2b(digest_size=8)
    for tensor in tensors:
        # A 0-dimensional tensor cannot be viewed as bytes without the reshape.
        digest.update(tensor.detach().cpu().reshape(-1).view(torch.uint8).numpy().tobytes())
    return digest.hexdigest() if tensors else ""


def _fast_forward(optimizer: torch.optim.Optimizer, scheduler: Any, steps: int) -> None:
    """Advances the scheduler past the steps that were completed before a restart."""
    if scheduler is not None:
        # PyTorch warns when a scheduler steps before its optimizer.
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            for _ in range(steps):
                scheduler.step()
    elif steps and "initial_lr" in optimizer.param_groups[0]:
        warn(
            f"resuming after {steps} steps without advancing the learning rate scheduler",
            hint="if the scheduler steps after every batch, pass it to join() as scheduler=",
        )


_joined: _ModelSync | Follower | None = None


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
    """Joins the run. After this call, `optimizer.step()` synchronizes the model with the other workers.

    Call it once, before the training loop. It loads the run's parameters into the model; a new run starts
    from those of rank 0. Without the launcher, it returns `loader` and changes nothing.

    Args:
        model: The model to train. Frozen parameters are not synchronized, so they must be identical on every
            worker.
        optimizer: The model's optimizer.
        loader: The training `DataLoader`, or another iterable of batches, over the whole dataset.
        share: What workers send. With `"gradients"`, the servers run the optimizer, which must be SGD,
            RMSprop, Adam or AdamW. With `"updates"`, each worker runs its own optimizer and sends the change
            in its parameters. `"auto"` sends gradients when possible.
        buffers: `"mean"` averages floating-point buffers, such as BatchNorm statistics, across workers.
            `"own"` keeps them local.
        evaluate: A function that takes the model and returns an accuracy or a dict of metrics. A separate
            process calls it during training, in eval mode and with gradients disabled.
        scheduler: A learning rate scheduler that steps after every optimizer step. After a restart or
            resume, it is advanced past the completed steps.
        overlap: Whether to send each gradient as soon as `backward()` computes it. This applies only when
            workers send gradients, which then must not be accumulated, clipped or scaled.

    Returns:
        A loader that yields this worker's data partition, or None if `loader` is None. After a restart or
        resume, it skips the completed batches.

    Raises:
        Refused: If the model differs between workers, the script has already joined, the mode is federated,
            or the arguments conflict with each other or with the launcher's flags.
        RunEnded: If the servers cannot be reached. `optimizer.step()` also raises it if the run fails.

    Example:
        loader = windlass.torch.join(model, optimizer, loader)
        for x, y in loader:
            optimizer.zero_grad()
            loss_fn(model(x), y).backward()
            optimizer.step()
        windlass.torch.finish(model)
    """
    global _joined
    if is_alone():
        return loader
    group = Group.current()
    if group is not None and not group.is_leader:
        named, averaged = _synced_tensors(model, buffers)
        tensors = [tensor.detach() for tensor in (*named.values(), *averaged.values())]
        _joined = follower = Follower(group, tensors, optimizer)
        _fast_forward(optimizer, scheduler, follower.steps)
        return None if loader is None else partition(loader).attach(follower, follower.batches)
    connection = launcher()
    assert connection is not None
    if group is not None:
        group.broadcast_ints(connection.is_evaluator)
    dataset: Any = getattr(loader, "dataset", None)
    examples = len(dataset) if hasattr(dataset, "__len__") else 0
    _joined = sync = _ModelSync(connection, model, optimizer, share, buffers, examples, evaluate, group)
    sync.start_followers()
    cursor = sync.cursor
    _fast_forward(optimizer, scheduler, cursor.steps)
    partitioned = None if loader is None else partition(loader).attach(sync.run, cursor.batches)

    def examples_in_step() -> int:
        return 1 if partitioned is None else max(partitioned.examples_since_step, 1)

    def count_step() -> int:
        """Advances the cursor, and returns the number of examples in the step."""
        examples = examples_in_step()
        cursor.steps += 1
        if partitioned is not None:
            cursor.batches, partitioned.examples_since_step = partitioned.batches, 0
        return examples

    if not sync.has_server_optimizer:
        optimizer.register_step_post_hook(lambda *_: sync.share_update(count_step()))
        return partitioned

    if overlap:
        sync.enable_overlap(examples_in_step)

    def step(closure: Callable[[], Any] | None = None) -> Any:
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        sync.push_gradients(count_step())
        # Schedulers check this flag to see whether the optimizer has stepped.
        optimizer._opt_called = True  # type: ignore[attr-defined]
        return loss

    # Otherwise a scheduler would try to wrap step() to set that flag, which works only on a bound method.
    step._wrapped_by_lr_sched = True  # type: ignore[attr-defined]
    # Otherwise GradScaler would rely on a fused optimizer to unscale the gradients.
    optimizer._step_supports_amp_scaling = False  # type: ignore[attr-defined]
    optimizer.step = step  # type: ignore[method-assign]
    return partitioned


def finish(model: torch.nn.Module) -> bool:
    """Waits for all workers to finish training, and loads the final parameters on every worker.

    Args:
        model: The model that was passed to `join`.

    Returns:
        True on rank 0 and without the launcher, so that exactly one process saves the model.

    Raises:
        Refused: If `overlap=True` and the last `backward()` was not followed by `optimizer.step()`.
        RunEnded: If the run has failed or the servers cannot be reached.

    Example:
        if windlass.torch.finish(model):
            torch.save(model.state_dict(), "model.pt")
    """
    if _joined is not None:
        _joined.finish()
    return rank() == 0 and not isinstance(_joined, Follower)
