"""Lets `torch.load` read models that were saved whole, with `torch.save(model)`, under release 0.1.

Such a file names `_unwatched`, by way of `decentral/wrapping.py`, and pickle calls it to restore a forward hook of the
model. If a later release has saved that model again, it names `_do_nothing` here. So this path and both names must
stay. The wrapper of a user's model is in `wrapped_model.py`.
"""

from collections.abc import Callable
from typing import Any


def _unwatched() -> Callable[..., None]:
    """Return the hook that a loaded model gets; pickle calls this function by its name."""
    return _do_nothing


def _do_nothing(*_: Any) -> None:
    """Take the place of the hook that reported forward passes."""
