"""A hook that does nothing, to which models refer that release 0.1 saved whole with `torch.save`."""

from collections.abc import Callable
from typing import Any


def _unwatched() -> Callable[..., None]:
    return _do_nothing


def _do_nothing(*_: Any) -> None:
    """Take the place of the hook that reported forward passes."""
