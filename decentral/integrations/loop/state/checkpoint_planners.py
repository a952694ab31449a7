"""Makes `torch.distributed.checkpoint` keep what each node has, while a wrapped model exists.

Its planners assume that all ranks have the same value under one name, and write that of any rank. Scripts neither name
a planner nor can a tensor opt out, so importing this module extends the methods of torch's default planners:

    save    a value that differs from the first node's is written as `decentral_node_N.name`
    load    node N reads that name, if the checkpoint has it

Without this package, a checkpoint is so read as that of node 0. An algorithm's state is written as one value, because
the names of its tensors change during a run. In a node of several ranks, each has such a value under a name of its own.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import wraps
from io import BytesIO
from typing import Any
from zlib import crc32

from torch import Tensor
from torch.distributed.checkpoint._async_process_executor import _ProcessBasedAsyncCheckpointExecutor
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner

from decentral.errors import ConfigError
from decentral.integrations.loop.state.distributed_checkpoint import CHECKPOINTED, KEY, WRITTEN_BY_PLANNER
from decentral.integrations.loop.state.saved_state import is_saved_state
from decentral.runtime.bitwise_equality import to_bytes

_PREFIX = "decentral_node_"
Path = tuple[str | int, ...]


class _NodePaths(dict[str, Path]):
    """The `planner_data` of a rank's plan, which tells the coordinator whose values these are."""

    node: int
    checksums: dict[Any, int]  # by index of an item


def _extend(kind: type, name: str) -> Callable[[Callable[..., Any]], None]:
    """Replace a method by a function that is given the job's `World` and the original method first."""
    original = getattr(kind, name)

    def install(function: Callable[..., Any]) -> None:
        @wraps(original)
        def method(self: Any, *arguments: Any, **keywords: Any) -> Any:
            if not (models := list(CHECKPOINTED)):
                return original(self, *arguments, **keywords)
            return function(models[0].world, original, self, *arguments, **keywords)

        setattr(kind, name, method)

    return install


@_extend(DefaultSavePlanner, "set_up_planner")
def _set_up_saving(world: Any, original: Any, planner: Any, state_dict: Any, *arguments: Any, **keywords: Any) -> None:
    original(planner, state_dict, *arguments, **keywords)
    planner._enable_plan_caching = False  # a plan now depends on the values
    for path, holder in _find_states(planner, state_dict):
        mark = {WRITTEN_BY_PLANNER: True} if path[-1] == KEY else {}
        _replace_entries(planner, path, _name_state(world, path), {**holder[path[-1]], **mark})


@_extend(DefaultSavePlanner, "create_local_plan")
def _plan_own_writes(world: Any, original: Any, planner: Any) -> Any:
    plan = original(planner)
    paths = _NodePaths(plan.planner_data or {})
    paths.node = world.rank
    paths.checksums = {item.index: _compute_checksum(planner.resolve_data(item)) for item in plan.items}
    return replace(plan, planner_data=paths)


@_extend(DefaultSavePlanner, "create_global_plan")
def _plan_all_writes(_: Any, original: Any, planner: Any, plans: list[Any]) -> Any:
    first: dict[Any, tuple[int, int]] = {}  # node and checksum, by index
    differing: set[tuple[int, str]] = set()  # node and name; a name stands for all shards of its tensor
    for paths in (plan.planner_data for plan in plans):
        for index, checksum in paths.checksums.items():
            node, first_checksum = first.setdefault(index, (paths.node, checksum))
            if node != paths.node and checksum != first_checksum:
                differing.add((paths.node, index.fqn))
    return original(planner, [_rename_writes(plan, differing) for plan in plans])


def _rename_writes(plan: Any, differing: set[tuple[int, str]]) -> Any:
    node = plan.planner_data.node
    paths = dict(plan.planner_data)
    items = list(plan.items)
    for position, item in enumerate(items):
        if (node, name := item.index.fqn) in differing:
            items[position] = replace(item, index=replace(item.index, fqn=_name_for(node, name)))
            paths[_name_for(node, name)] = (f"{_PREFIX}{node}", *paths.get(name, (name,)))
    return replace(plan, items=items, planner_data=paths)


@_extend(DefaultSavePlanner, "lookup_object")
def _look_up(world: Any, original: Any, planner: Any, index: Any) -> Any:
    return original(planner, replace(index, fqn=index.fqn.removeprefix(_name_for(world.rank, ""))))


@_extend(_ProcessBasedAsyncCheckpointExecutor, "execute_save")
def _save_in_other_process(world: Any, original: Any, *arguments: Any, **keywords: Any) -> Any:
    if world.size > 1 and not all(model.rounds.has_one_model for model in CHECKPOINTED):
        raise ConfigError(
            "found async_save with AsyncCheckpointerType.PROCESS, whose process would mix the models of different "
            "nodes; leave `async_checkpointer_type` out: dcp.async_save(state, checkpoint_id=path)"
        )
    return original(*arguments, **keywords)


@_extend(DefaultLoadPlanner, "create_local_plan")
def _plan_reads(world: Any, original: Any, planner: Any) -> Any:
    for model in list(CHECKPOINTED):
        model.see_load(None)
    stored = planner.metadata.state_dict_metadata
    for path, holder in _find_states(planner, planner.original_state_dict):
        name = _name_state(world, path)
        if name not in stored and path[-1] != KEY:  # release 0.2 has one rank's state for all
            name = _join(path)
        if path[-1] == KEY and name not in stored:  # as in a checkpoint of DDP
            del holder[KEY]
        _replace_entries(planner, path, name, holder.get(path[-1]) if path[-1] == KEY else holder[path[-1]])
    own = {name: own_name for name in planner.state_dict if (own_name := _name_for(world.rank, name)) in stored}
    planner.metadata = replace(planner.metadata, state_dict_metadata=stored | {name: stored[own[name]] for name in own})
    plan = original(planner)
    indices = [replace(item.storage_index, fqn=own.get(name := item.storage_index.fqn, name)) for item in plan.items]
    items = [replace(item, storage_index=index) for item, index in zip(plan.items, indices, strict=True)]
    return replace(plan, items=items)


def _name_for(node: int, name: str) -> str:
    return f"{_PREFIX}{node}.{name}"


def _name_state(world: Any, path: Path) -> str:
    return _join(path) if world.ranks.is_first else f"{_join(path)}_of_rank_{world.ranks.index}"


def _join(path: Path) -> str:
    return ".".join(map(str, path))


def _find_states(planner: Any, state_dict: Any) -> list[tuple[Path, Any]]:
    """Return the path of each algorithm's state within a nested state dict, and the container that holds it."""

    def search(holder: Any, path: Path) -> Iterator[tuple[Path, Any]]:
        for key, value in holder.items() if isinstance(holder, Mapping) else enumerate(holder):
            if is_saved_state(value):
                yield (*path, key), holder
            elif isinstance(value, Mapping | list):
                yield from search(value, (*path, key))

    return list(search(state_dict, ())) if planner.flatten_state_dict else []


def _replace_entries(planner: Any, path: Path, name: str, value: object) -> None:
    """Replace the planner's flat entries below a path by one value with a name; remove them if it is None."""
    for part in [part for part in planner.mappings if part.startswith(f"{_join(path)}.")]:
        del planner.state_dict[part], planner.mappings[part]
    if value is not None:
        planner.state_dict[name] = value
        planner.mappings[name] = path


def _compute_checksum(value: Tensor | BytesIO) -> int:
    return crc32(value.getvalue() if isinstance(value, BytesIO) else to_bytes(value).numpy().data)
