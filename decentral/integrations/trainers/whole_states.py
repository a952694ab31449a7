"""State dicts with whole tensors for a model that has shards, so that a checkpoint is the same as without FSDP."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.serialization import config as serialization_config

from decentral.integrations.loop import job
from decentral.runtime.shards import distribute_like, is_sharded, reshard


def has_shards(model: nn.Module) -> bool:
    """Return whether a model is divided over ranks."""
    reshard(model)
    return any(map(is_sharded, model.parameters()))


def _gather_state(state: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return a state dict with whole tensors in CPU memory at the node's first rank, and an empty one at the others.

    All ranks of the node call this together. Tensors that were the same object, as tied weights are, stay so.
    """
    is_kept = job.get_session().world.ranks.is_first
    gathered: dict[int, Tensor | None] = {}

    def gather(value: Any) -> Any:
        if isinstance(value, Mapping):
            return {key: gather(item) for key, item in value.items()}
        if not is_sharded(value):
            return value.detach() if isinstance(value, Tensor) else value
        if id(value) not in gathered:
            whole = value.detach().full_tensor()
            gathered[id(value)] = whole.cpu() if is_kept else None
        return gathered[id(value)]

    whole_state: dict[Any, Any] = gather(state)
    return whole_state if is_kept else {}


@contextmanager
def use_whole_state(model: nn.Module, optimizer: Optimizer | None = None) -> Iterator[None]:
    """Let `state_dict()` of a model, or else of its optimizer, return what `_gather_state` does within the context.

    All ranks of the node enter it together, and any may then save alone. A model without shards is left as it is.
    """
    if not has_shards(model):
        yield
        return
    whole = _gather_state(model.state_dict(keep_vars=True) if optimizer is None else optimizer.state_dict())

    def replace_state(_owner: object, state: dict[Any, Any], *_: object) -> None:
        state.clear()
        state.update(whole)

    with (optimizer or model).register_state_dict_post_hook(replace_state):
        yield


@contextmanager
def accept_whole_state(model: nn.Module, optimizer: Optimizer | None = None) -> Iterator[None]:
    """Let `load_state_dict` take whole tensors within the context, of which each rank keeps its shards."""
    with ExitStack() as stack:
        if has_shards(model):
            for module in model.modules():
                hook = module.register_load_state_dict_pre_hook(_divide_parameters)  # type: ignore[no-untyped-call]
                stack.enter_context(hook)
            if optimizer is not None:
                stack.callback(setattr, serialization_config.load, "mmap", serialization_config.load.mmap)
                serialization_config.load.mmap = True  # so that the ranks of a host share one copy of the file
                stack.enter_context(optimizer.register_load_state_dict_pre_hook(_divide_optimizer_state))
        yield


def _divide_parameters(module: nn.Module, state: dict[str, Any], prefix: str, *_: object) -> None:
    for name, parameter in module.named_parameters(recurse=False):
        if prefix + name in state:
            state[prefix + name] = distribute_like(state[prefix + name], parameter)


def _divide_optimizer_state(optimizer: Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]

    def divide(value: Any, parameter: Tensor) -> Any:
        shard = distribute_like(value, parameter)
        return shard.clone() if isinstance(shard, Tensor) else shard  # the file may be written again

    states = {
        index: {key: divide(value, parameters[index]) for key, value in state.items()}
        for index, state in saved["state"].items()
    }
    return {**saved, "state": states}
