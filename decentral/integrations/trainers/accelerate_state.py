"""Changes what accelerate believes about the job, on which its collectives and those of transformers depend."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from typing import Any

from accelerate.state import AcceleratorState, PartialState

from decentral.errors import ConfigError


@contextmanager
def use_state(**values: Any) -> Iterator[None]:
    """Set attributes of accelerate's state within the context, such as `distributed_type`."""
    states = PartialState._shared_state, AcceleratorState._shared_state
    before = [{name: state[name] for name in values} for state in states]
    for state in states:
        state.update(values)
    try:
        yield
    finally:
        for state, own in zip(states, before, strict=True):
            state.update(own)


def read_own_batches(accelerator: Any) -> None:
    """Let each rank read its share of an iterable data set; by default rank 0 sends all their batches in every step."""
    if accelerator.dataloader_config.dispatch_batches:
        raise ConfigError("found dispatch_batches=True, with which all ranks meet in every step; leave it out")
    accelerator.dataloader_config.dispatch_batches = False


def run_within(owner: Any, name: str, context: Callable[..., AbstractContextManager[Any]]) -> None:
    """Make a method of one object run within a context, whose function is given the method's arguments."""
    method = getattr(owner, name)

    @wraps(method)
    def run(*positional: Any, **named: Any) -> Any:
        with context(*positional, **named):
            return method(*positional, **named)

    setattr(owner, name, run)
