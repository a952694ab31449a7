"""Changes what accelerate believes about the job, and reads what an accelerator has prepared.

The collectives of accelerate and transformers depend on accelerate's state, such as the number of processes. That
state is set once for the whole process, and has no public setter. Nor does an accelerator list its models and loaders.

Needed by: tests/integrations/trainers/test_trainers.py
Upstream: No report is known. It needs an accelerator that takes its process group as an argument, and lists what it has
prepared.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from accelerate.state import AcceleratorState, PartialState

from decentral.patches.foreign_changes import require_attribute


@contextmanager
def use_state(**values: Any) -> Iterator[None]:
    """Set attributes of accelerate's state within the context, such as `distributed_type`."""
    purpose = "keep a trainer from communicating with all ranks"
    states = [require_attribute(kind, "_shared_state", purpose) for kind in (PartialState, AcceleratorState)]
    earlier_values = [{name: state[name] for name in values} for state in states]
    for state in states:
        state.update(values)
    try:
        yield
    finally:
        for state, earlier in zip(states, earlier_values, strict=True):
            state.update(earlier)


def list_prepared_models(accelerator: Any) -> list[Any]:
    """Return the models that an accelerator has prepared, in the order in which it saves them."""
    return list(require_attribute(accelerator, "_models", "find the prepared models"))


def list_prepared_loaders(accelerator: Any) -> list[Any]:
    """Return the data loaders that an accelerator has prepared."""
    return list(require_attribute(accelerator, "_dataloaders", "find the prepared data loaders"))
