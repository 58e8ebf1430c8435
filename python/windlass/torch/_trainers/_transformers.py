"""Adapts the `Trainer` of Hugging Face Transformers."""

import copy
import sys
import traceback
from types import ModuleType
from typing import Any

from ..._runtime._imports import after_import
from ..._validation_log import log_validation
from .._data._order import length_of
from .._islands._training import IslandTraining
from .._patches import Function, Patch
from ._base import TrainerAdapter, replaced, study_metrics

_EVALUATING_METHODS = ("evaluate", "predict", "evaluation_loop")
_TIMINGS = ("_runtime", "_per_second", "_preparation_time", "_compilation_time")


class TransformersAdapter(TrainerAdapter):
    """A Hugging Face trainer. It validates with `eval_dataset` and `compute_metrics`."""

    modules = ("transformers.trainer",)
    name = "The Trainer of Transformers"
    process_group_hint = "without GPUs, pass use_cpu=True to TrainingArguments"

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
    """Logs the results of every evaluation."""

    def patch(module: ModuleType) -> None:
        Patch(module.CallbackHandler, "call_event").install(_call_event)

    after_import("transformers.trainer_callback", patch)


def _call_event(call: Function, handler: Any, event: str, *args: Any, **kwargs: Any) -> Any:
    if event == "on_evaluate":
        log_validation(_results(kwargs.get("metrics") or {}))
    return call(handler, event, *args, **kwargs)


def _results(logged: dict[str, Any]) -> dict[str, Any]:
    return {n: value for n, value in logged.items() if n.startswith("eval") and not n.endswith(_TIMINGS)}
