"""Distributed training of PyTorch models, without changes to the training loop."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

import torch

from .. import _errors
from .._runtime import _island
from .._runtime._launcher import is_alone, rank
from .._runtime._replace import replaced
from .._session import session
from . import _observer, _trainers, _validation
from ._data import _entropy, _huggingface, _processes
from ._drivers._joined import Joined
from ._drivers._request import Request
from ._embedding import Embedding, EmbeddingBag, EmbeddingCollection, dense_state_dict
from ._load import load

__all__ = [
    "Embedding",
    "EmbeddingBag",
    "EmbeddingCollection",
    "dense_state_dict",
    "finish",
    "join",
    "load",
    "no_sync",
    "validate_with",
]


def join(
    model: torch.nn.Module | Sequence[torch.nn.Module],
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    loader: Any = None,
    *,
    share: Literal["auto", "average", "gradients", "updates"] = "auto",
    buffers: Literal["mean", "own"] = "mean",
    local: str | Sequence[str] = (),
    evaluate: Callable[[Any], Any] | None = None,
    validate: Callable[[Any], Any] | None = None,
    scheduler: Any = None,
    overlap: bool = False,
    partition: bool = True,
    resume: bool = True,
    labels: Any = None,
) -> Any:
    """Joins the run. After this call, the training loop trains the model together with the other workers.

    Every worker gets the whole `state_dict` of rank 0. To train another model afterward, call `join` again.
    Without the launcher, `join` returns `loader` and changes nothing.

    Args:
        model: The model to train, or a list of models.
        optimizer: The model's optimizer, or a list of optimizers.
        loader: The training `DataLoader`, or another iterable of batches.
        share: How workers combine their work. With `"average"`, `backward()` averages the gradients, and
            every worker runs the script's optimizers. With `"updates"`, each worker runs the optimizers on
            its own gradients and sends the change in its parameters. With `"gradients"`, the servers run the
            optimizer, which must be SGD, Adagrad, RMSprop, Adam or AdamW. `"auto"` takes the first of
            `"average"`, `"gradients"` and `"updates"` that the mode and the optimizer allow.
        buffers: `"mean"` shares the buffers, and averages BatchNorm's statistics across workers.
            `"own"` keeps all buffers local.
        local: In federated modes, the names of the parameters and buffers that stay with this worker, such as
            `["head.*"]`, where `*` matches any text. These tensors are never sent, but this worker's final
            model includes them. A site also keeps the parameters of `optimizer` that are not part of `model`.
        evaluate: A function that takes `model` and returns an accuracy or a dict of metrics. A separate
            process calls the function during training, in eval mode and with gradients disabled.
        validate: In federated modes, a function that takes `model` and returns the model's metrics on this
            worker's held-out data, together with the number of examples: `{"accuracy": 0.9}, 500`. The
            function is called on every global model before local training, and on the final model. It runs in
            eval mode and with gradients disabled.
        scheduler: A learning rate scheduler that steps after every optimizer step, or a list of such
            schedulers. PyTorch's own schedulers are found and restored without this argument.
        overlap: Whether to send each gradient as soon as `backward()` computes it. Passing True selects
            `share="gradients"`, and the gradients must not be accumulated, clipped or scaled.
        partition: Pass False if the loader has only this worker's data. A `DistributedSampler` and the
            results of `windlass.shard` and `split_dataset_by_node` are recognized without this argument.
        resume: Pass False if the script continues from its own checkpoints. After a restart, Windlass then
            skips nothing.
        labels: The class of each example, for `--partition`. Defaults to the dataset's `targets`.

    Returns:
        A loader that yields this worker's batches, or None if `loader` is None. While gradients are disabled,
        the loader yields all batches.

    Raises:
        Refused: If the model differs between workers, or the arguments conflict with each other or with the
            launcher's flags.
        RunEnded: If the servers cannot be reached. `backward()` and `optimizer.step()` also raise this error
            if the run fails.

    Example:
        loader = windlass.torch.join(model, optimizer, loader)
        for epoch in windlass.epochs(10):
            for x, y in loader:
                optimizer.zero_grad()
                loss_fn(model(x), y).backward()
                optimizer.step()
        windlass.torch.finish(model)
    """
    if is_alone():
        return loader
    _errors.calls_join = True
    evaluating, validating = (
        None if f is None else functools.partial(f, model) for f in (evaluate, validate)
    )
    return session.activate(Joined).begin(
        Request(
            _as_list(model),
            _as_list(optimizer),
            loader,
            share=share,
            buffers=buffers,
            local=local,
            evaluate=_validation.in_eval_mode(evaluating, _as_list(model)),
            validate=_validation.in_eval_mode(validating or _validation.registered(), _as_list(model)),
            schedulers=[] if scheduler is None else _as_list(scheduler),
            overlap=overlap,
            partition=partition,
            resume=resume,
            labels=labels,
        )
    )


def validate_with(function: Callable[[], Any]) -> None:
    """Sets the `validate=` of a script that does not call `join`, such as a DDP or Accelerate script.

    Call this before training begins. At a site, `function` replaces the validation of a Hugging Face or
    Lightning trainer. Without the launcher, this call has no effect.

    Args:
        function: Takes no arguments, and returns the model's metrics on held-out data, together with the
            number of examples. The function is called on each global model, in eval mode and with gradients
            disabled. All processes of a site call the function, and the result of process 0 is used.

    Raises:
        Refused: If `function` is not callable, or training has begun.

    Example:
        windlass.torch.validate_with(lambda: ({"auc": auc_on(model, held_out)}, len(held_out)))
    """
    _validation.register(function)


def _as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, (list, tuple)) else [value]


def finish(model: torch.nn.Module | Sequence[torch.nn.Module]) -> bool:
    """Waits for all workers to finish training, and loads the final parameters on every worker.

    If rank 0 has loaded weights after its last step, such as the weights of the best epoch, these weights
    become the final parameters.

    Args:
        model: The model that was passed to `join`.

    Returns:
        True on rank 0 and without the launcher, so that exactly one process saves the model.

    Raises:
        Refused: If the workers' parameters have drifted apart, or if `overlap=True` and the last `backward()`
            was not followed by `optimizer.step()`.
        RunEnded: If a parameter is not finite, the run has failed, or the servers cannot be reached.

    Example:
        if windlass.torch.finish(model):
            torch.save(model.state_dict(), "model.pt")
    """
    _observer.driver().finish_training()
    return (_island.current is None or _island.current.is_leader) and rank() == 0


@contextlib.contextmanager
def no_sync() -> Iterator[None]:
    """Lets `backward()` accumulate gradients without averaging them, like DDP's method of that name.

    The only effect is to save communication. The gradients are averaged by the next `backward()` outside the
    block, or at the latest by `optimizer.step()`.

    Returns:
        A context manager.

    Example:
        with windlass.torch.no_sync():
            loss_fn(model(x1), y1).backward()
        loss_fn(model(x2), y2).backward()
        optimizer.step()
    """
    training = _observer.driver().training
    with contextlib.nullcontext() if training is None else replaced(training, is_accumulating=True):
        yield


if not is_alone():
    _observer.install()
    _huggingface.install()
    _trainers.install()
    _entropy.install()
    _processes.install()
if torch.distributed.is_available():
    from . import _distributed

    _distributed.install()
