"""The merged model and the statistics of a module, whether it has one wrapped optimizer, several, or none yet."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from torch import nn

from decentral.integrations.loop import api
from decentral.integrations.trainers.whole_states import use_whole_state


@contextmanager
def use_merged(model: nn.Module) -> Iterator[None]:
    """Make the module the average of all nodes within the context, which all ranks enter together."""
    with api.evaluate_averaged(model) if api.list_wrapped(model) else nullcontext():
        yield


def saves_alone(model: nn.Module, call: str) -> bool:
    """Return whether the other ranks do not make this call that saves, so that this one must save its own model.

    A script for DDP may save on the main process alone. A line tells of that once.
    """
    wrapped = next(iter(api.list_wrapped(model)), None)
    if wrapped is None or wrapped.replica.is_suspended or wrapped.world.size == 1:
        return False
    return not wrapped.is_called_by_all(call)


def hold_merged(model: nn.Module) -> None:
    """Make the module the average until it is trained again; all ranks call it together, and none waits after that."""
    for wrapped in api.list_wrapped(model):
        wrapped.average.hold()


def copy_merged_state(model: nn.Module) -> dict[str, Any]:
    """Return the `state_dict` of the average, which keeps its values; all ranks call it together.

    Of a model with shards, the first rank of each node gets whole tensors, and the others an empty dict.
    """
    with use_merged(model), use_whole_state(model):
        state = model.state_dict()
        buffers = dict(model.named_buffers(remove_duplicate=False))
        state.update({name: state[name].clone() for name in buffers.keys() & state.keys()})
        return state


def read_metrics(model: nn.Module) -> dict[str, int | float]:
    """Return `decentral.stats` by the names that loggers get, such as `decentral/bytes_sent`."""
    return {
        f"decentral{number or ''}/{name}": value
        for number, wrapped in enumerate(api.list_wrapped(model))
        for name, value in wrapped.read_statistics().items()
    }


def is_printed(name: str) -> bool:
    """Return whether a logged value belongs on the terminal too; of ours, only the gain and the waits do."""
    group, _, statistic = name.partition("/")
    return group.rstrip("0123456789") != "decentral" or statistic in ("speedup", "waited_s")
