"""Reaches the objects of a running `fit` that Keras does not give to callbacks."""

import contextlib
import sys
import traceback
from collections.abc import Iterator
from typing import Any

import keras

from .._errors import refused

# The first and the last minor version whose private interfaces are known. pyproject.toml has the same bounds.
_OLDEST, _NEWEST = (3, 12), (3, 16)
_MISSING = object()


def check_support() -> None:
    """Raises `Refused` unless this version and backend of Keras can be used."""
    if not _OLDEST <= tuple(map(int, keras.__version__.split(".")[:2])) <= _NEWEST:
        oldest, newest = (f"{major}.{minor}" for major, minor in (_OLDEST, _NEWEST))
        raise refused(
            f"Windlass supports Keras {oldest} to {newest}, but version {keras.__version__} is installed",
            hint=f"run `pip install 'keras=={newest}.*'`",
        )
    if keras.backend.backend() not in ("jax", "tensorflow", "torch"):
        raise refused(
            f"the Keras backend {keras.backend.backend()} is not supported",
            hint="set KERAS_BACKEND to jax, tensorflow or torch",
        )


def calling_list() -> Any:
    """Returns the `CallbackList` that is calling a callback, or None."""
    owners = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((owner for owner in owners if isinstance(owner, keras.callbacks.CallbackList)), None)


def fit_locals() -> dict[str, Any]:
    """Returns the local variables of the `fit` that is calling a callback."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name == "fit" and "epoch_iterator" in frame.f_locals:
            return dict(frame.f_locals)
    raise refused(
        "windlass.keras.Share was called from a custom training loop",
        hint="train with model.fit(), or use windlass.jax.join(), windlass.torch.join() or windlass.join()",
    )


def attach_state(model: Any) -> None:
    """On JAX, `fit` keeps the state outside the variables. This writes it back, and `fit` reloads it."""
    if keras.backend.backend() == "jax":
        model.jax_state_sync()


def has_default_step(model: Any) -> bool:
    """Whether the model has the `train_step` of Keras."""
    return getattr(model.train_step, "__func__", None) is keras.Model.train_step


@contextlib.contextmanager
def replaced(owner: Any, **attributes: Any) -> Iterator[None]:
    """Replaces attributes of an object within the block, unnoticed by Keras, which tracks assignments."""
    own = vars(owner)
    originals = {name: own.get(name, _MISSING) for name in attributes}
    own.update(attributes)
    try:
        yield
    finally:
        for name, original in originals.items():
            if own.get(name) is not attributes[name]:
                continue  # The script has replaced it since, for example by compiling the model again.
            if original is _MISSING:
                del own[name]
            else:
                own[name] = original
