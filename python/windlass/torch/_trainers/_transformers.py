"""Adapts the `Trainer` of Hugging Face Transformers."""

import contextlib
import copy
import os
import sys
import traceback
import weakref
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

import torch

from ..._errors import diagnostic
from ..._runtime._imports import after_import
from ..._runtime._replace import replaced
from ..._session import session
from ..._validation_log import is_usual_mean, log_validation
from .._data._order import length_of
from .._islands._training import IslandTraining
from .._patches import Function, Patch
from ._base import TrainerAdapter, may_have_own_data, study_metrics

_EVALUATING_METHODS = ("evaluate", "predict", "evaluation_loop")
_TIMINGS = ("_runtime", "_per_second", "_preparation_time", "_compilation_time")


class TransformersAdapter(TrainerAdapter):
    """A Hugging Face trainer. It validates with `eval_dataset` and `compute_metrics`."""

    modules = ("transformers.trainer",)
    name = "The Trainer of Transformers"
    process_group_hint = "without GPUs, unset ACCELERATE_USE_CPU, or pass use_cpu=True to TrainingArguments"

    def is_evaluating(self) -> bool:
        # The trainer has no flag for this, and reads its evaluation data with gradients enabled.
        return any(
            frame.f_code.co_name in _EVALUATING_METHODS and frame.f_locals.get("self") is self.trainer
            for frame, _ in traceback.walk_stack(None)
        )

    def attach(self, training: IslandTraining) -> None:
        def on_step_end(*_: Any, **__: Any) -> None:
            self.trainer.control.should_training_stop |= training.is_over

        def on_epoch_end(*_: Any, **__: Any) -> None:
            training.end_epoch()
            on_step_end()

        callback = sys.modules["transformers"].TrainerCallback()
        callback.on_step_end, callback.on_epoch_end = on_step_end, on_epoch_end
        self.trainer.add_callback(callback)

    def has_validation_data(self) -> bool:
        return self.trainer.eval_dataset is not None

    def validate(self) -> tuple[dict[str, float], int]:
        trainer, run_loop, counts = self.trainer, self.trainer.evaluation_loop, list[int]()

        def counting_loop(*args: Any, **kwargs: Any) -> Any:
            output = run_loop(*args, **kwargs)
            counts.append(output.num_samples)
            return output

        with (
            replaced(trainer, evaluation_loop=counting_loop, control=copy.copy(trainer.control)),
            replaced(trainer.callback_handler, callbacks=[]),
            replaced(trainer.state, log_history=[]),
        ):
            logged = trainer.evaluate()
        # A subclass may evaluate in a loop of its own.
        return study_metrics(_results(logged)), sum(counts) or length_of(trainer.eval_dataset) or 1


def install() -> None:
    """Reports every evaluation of a trainer's validation data, and the end of its training."""

    def patch(module: ModuleType) -> None:
        Patch(module.CallbackHandler, "call_event").install(_Evaluations().call_event)

    after_import("transformers.trainer_callback", patch)
    after_import("transformers.trainer", _uncouple)
    after_import("transformers.trainer", _evaluate_like_one_process)
    after_import("accelerate.state", _use_cpu)


def _use_cpu(_: ModuleType) -> None:
    """Without a GPU, Accelerate ignores the other ranks unless it is told to use the CPU."""
    if "RANK" in os.environ and not getattr(torch, "accelerator", torch.cuda).is_available():
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")


def _evaluate_like_one_process(module: ModuleType) -> None:
    """If a model ignores `num_items_in_batch`, a trainer multiplies its loss by the number of ranks."""

    def evaluate(run: Function, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        with _counting_own_tokens(trainer):
            return run(trainer, *args, **kwargs)

    Patch(module.Trainer, "evaluation_loop").install(evaluate)


def _counting_own_tokens(trainer: Any) -> contextlib.AbstractContextManager[Any]:
    if not hasattr(trainer.args, "average_tokens_across_devices"):
        return contextlib.nullcontext()
    return replaced(trainer.args, average_tokens_across_devices=False)


def _uncouple(module: ModuleType) -> None:
    """Outside sync, keeps a trainer from waiting for the other ranks in every step, and in every log."""

    def is_logging() -> bool:
        caller = sys._getframe(3)  # Past the handler and its patch.
        return session.driver.has_local_gradients and caller.f_code.co_name == "_maybe_log_save_evaluate"

    def gather_loss(gather: Function, *args: Any, **kwargs: Any) -> Any:
        if is_logging():
            return next(value for value in args if isinstance(value, torch.Tensor))
        return gather(*args, **kwargs)

    def store_flos(store: Function, trainer: Any) -> None:
        # The count keeps growing, until a checkpoint or the end of the training adds it up.
        if not is_logging():
            store(trainer)

    def train(run: Function, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if not session.driver.has_local_gradients:
            return run(trainer, *args, **kwargs)
        # A gradient that is not averaged belongs to this rank's tokens alone.
        with _counting_own_tokens(trainer):
            return run(trainer, *args, **kwargs)

    # Transformers 5 has made a function of the method.
    patches: list[tuple[Any, str, Function]] = [
        (module, "nested_gather", gather_loss),
        (module.Trainer, "_nested_gather", gather_loss),
        (module.Trainer, "store_flos", store_flos),
        (module.Trainer, "train", train),
    ]
    for owner, name, handler in patches:
        if hasattr(owner, name):
            Patch(owner, name).install(handler)


class _Evaluations:
    """An observer of all trainers. Only the `eval_dataset` that a model was trained with counts."""

    def __init__(self) -> None:
        # The model and the `eval_dataset` of the latest training, once that has ended.
        self._trained: tuple[weakref.ref[Any], Any] | None = None

    def call_event(self, call: Function, handler: Any, event: str, *args: Any, **kwargs: Any) -> Any:
        if event in ("on_train_begin", "on_train_end", "on_evaluate"):
            with diagnostic():
                self._observe(handler, event, _results(kwargs.get("metrics") or {}))
        if event == "on_train_end":
            session.driver.await_epoch(is_last=True)
        control = call(handler, event, *args, **kwargs)
        if event == "on_step_end" and control.should_training_stop:
            session.driver.await_epoch(is_last=True)
        return control

    def _observe(self, handler: Any, event: str, metrics: dict[str, Any]) -> None:
        # A subclass may have an `evaluate` of its own, so only its variables tell which data it has read.
        calls = list(_calls_of_trainer(handler))
        if not calls or event == "on_train_begin":
            self._trained = None
            return
        trainer, caller = calls[0]["self"], next((call for call in calls if "eval_dataset" in call), calls[0])
        if event == "on_train_end":
            self._trained = weakref.ref(trainer.model), trainer.eval_dataset
            return
        model, own = self._trained or (weakref.ref(trainer.model), trainer.eval_dataset)
        given = caller.get("eval_dataset")
        dataset = trainer.eval_dataset if given is None else given
        dataset = trainer.eval_dataset[dataset] if isinstance(dataset, str) else dataset
        # The metrics of one of several datasets count only under the name of that one.
        named = {f"eval_{key}_": part for key, part in own.items()} if isinstance(own, dict) else {"": own}
        prefixes = tuple(prefix for prefix, part in named.items() if part is dataset)
        if model() is not trainer.model or not prefixes:
            return
        # A trainer gathers the predictions of all its processes.
        is_pooled = not may_have_own_data()
        exact = {
            n: v for n, v in metrics.items() if n.startswith(prefixes) and (is_pooled or is_usual_mean(n))
        }
        examples = getattr(caller.get("output"), "num_samples", None) or length_of(dataset) or 1
        log_validation(exact, examples, is_pooled)


def _calls_of_trainer(handler: Any) -> Iterator[Mapping[str, Any]]:
    """Yields the variables of the running methods of the trainer that has this callback handler."""
    for frame, _ in traceback.walk_stack(None):
        if getattr(frame.f_locals.get("self"), "callback_handler", None) is handler:
            yield frame.f_locals


def _results(logged: dict[str, Any]) -> dict[str, Any]:
    return {n: value for n, value in logged.items() if n.startswith("eval") and not n.endswith(_TIMINGS)}
