"""Makes `torch.distributed.checkpoint` keep what each node has, while a wrapped model exists.

torch's planners assume that all ranks have the same value under one name, and write the value of any rank.
`extend_planners` changes the default planners as follows:

    save    a value that differs from the first node's is written as `decentral_node_N.name`
    load    node N reads that name, if the checkpoint has it

A program without this package therefore reads a checkpoint as that of node 0. An algorithm's state is written as one
value, because the names of its tensors change during a run. In a node of several ranks, each rank has such a value
under a name of its own.

The functions that extend a planner's method are given the job's `World`, torch's method, and that method's arguments.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from io import BytesIO
from typing import Any, Protocol
from weakref import WeakSet
from zlib import crc32

from torch import Tensor

from decentral.errors import ConfigError
from decentral.integrations.loop.state.saved_state import is_saved_state
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.patches.checkpoint_planners import PlannerExtensions, disable_plan_caching, install_extensions
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.launch.world import World

KEY = "decentral_algorithm"
"""Key of the algorithm's state in an optimizer's first parameter group; `set_state_dict` passes on no other place."""
WRITTEN_BY_PLANNER = "written_by_planner"
"""Key that marks an algorithm's state that went through `dcp.save`, which has written all other nodes' states too."""
_PREFIX = "decentral_node_"

Path = tuple[str | int, ...]
"""The keys that lead to a value in a nested state dict."""


class Checkpointed(Protocol):
    """What distributed checkpoints need of a `WrappedModel`."""

    world: World
    watcher: Watcher

    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, saved: Any) -> None: ...


CHECKPOINTED: WeakSet[Checkpointed] = WeakSet()
"""The wrapped models of this process. While there is none, the planners work as torch has written them."""


class _NodePaths(dict[str, Path]):
    """The `planner_data` of a rank's plan, with attributes that tell the coordinator whose values these are."""

    node: int
    checksums: dict[Any, int]  # by index of an item


def extend_planners() -> None:
    """Make torch's planners keep nodes apart. The first call takes a second, if the script has not imported them."""
    extensions = PlannerExtensions(
        set_up_saving=_set_up_saving,
        plan_local_writes=_plan_local_writes,
        plan_global_writes=_plan_global_writes,
        look_up_value=_look_up_value,
        save_in_other_process=_save_in_other_process,
        plan_reads=_plan_reads,
    )
    install_extensions(extensions, _find_world)


def _find_world() -> World | None:
    models = list(CHECKPOINTED)
    return models[0].world if models else None


def _set_up_saving(
    world: World, original: Any, planner: Any, state_dict: Any, *arguments: Any, **keywords: Any
) -> None:
    """Make each algorithm's state one value of the planner, which has flattened it into many."""
    original(planner, state_dict, *arguments, **keywords)
    disable_plan_caching(planner)  # a plan now depends on the values
    for path, holder in _find_states(planner, state_dict):
        mark = {WRITTEN_BY_PLANNER: True} if path[-1] == KEY else {}
        _replace_entries(planner, path, _name_state(world, path), {**holder[path[-1]], **mark})


def _plan_local_writes(world: World, original: Any, planner: Any) -> Any:
    """Add this rank's node and the checksums of its values to its plan, which torch sends to the coordinator."""
    plan = original(planner)
    paths = _NodePaths(plan.planner_data or {})
    paths.node = world.rank
    paths.checksums = {item.index: _compute_checksum(planner.resolve_data(item)) for item in plan.items}
    return replace(plan, planner_data=paths)


def _plan_global_writes(_: World, original: Any, planner: Any, plans: list[Any]) -> Any:
    """At the coordinator, rename the values that differ from the first node's, before torch drops duplicates."""
    first: dict[Any, tuple[int, int]] = {}  # node and checksum, by index
    differing: set[tuple[int, str]] = set()  # node and name; a name stands for all shards of its tensor
    for paths in (plan.planner_data for plan in plans):
        for index, checksum in paths.checksums.items():
            first_node, first_checksum = first.setdefault(index, (paths.node, checksum))
            if first_node != paths.node and checksum != first_checksum:
                differing.add((paths.node, index.fqn))
    return original(planner, [_rename_writes(plan, differing) for plan in plans])


def _rename_writes(plan: Any, differing: set[tuple[int, str]]) -> Any:
    """Return a rank's plan in which the differing values have the prefix of the rank's node."""
    node = plan.planner_data.node
    paths = dict(plan.planner_data)
    items = list(plan.items)
    for position, item in enumerate(items):
        name = item.index.fqn
        if (node, name) in differing:
            node_name = _name_for_node(node, name)
            items[position] = replace(item, index=replace(item.index, fqn=node_name))
            paths[node_name] = (f"{_PREFIX}{node}", *paths.get(name, (name,)))
    return replace(plan, items=items, planner_data=paths)


def _look_up_value(world: World, original: Any, planner: Any, index: Any) -> Any:
    """Find a value that is to be written, under the name that it had before `_rename_writes`."""
    name = index.fqn.removeprefix(_name_for_node(world.rank, ""))
    return original(planner, replace(index, fqn=name))


def _save_in_other_process(world: World, original: Any, *arguments: Any, **keywords: Any) -> Any:
    """Refuse to save different models in a separate process, whose planners are not extended."""
    if world.size > 1 and not all(model.watcher.replica.has_one_model for model in CHECKPOINTED):
        raise ConfigError(
            "found async_save with AsyncCheckpointerType.PROCESS, whose process would mix the models of different "
            "nodes; omit `async_checkpointer_type`: dcp.async_save(state, checkpoint_id=path)"
        )
    return original(*arguments, **keywords)


def _plan_reads(world: World, original: Any, planner: Any) -> Any:
    """Plan to read this node's own version of each value, where the checkpoint has such a version."""
    for model in list(CHECKPOINTED):
        model.watcher.loads.see_load(None)
    stored = planner.metadata.state_dict_metadata
    _request_whole_states(world, planner, stored)
    node_names = {name: _name_for_node(world.rank, name) for name in planner.state_dict}
    node_names = {name: node_name for name, node_name in node_names.items() if node_name in stored}
    node_metadata = {name: stored[node_name] for name, node_name in node_names.items()}
    planner.metadata = replace(planner.metadata, state_dict_metadata=stored | node_metadata)
    plan = original(planner)
    items = []
    for item in plan.items:
        index = item.storage_index
        node_index = replace(index, fqn=node_names.get(index.fqn, index.fqn))
        items.append(replace(item, storage_index=node_index))
    return replace(plan, items=items)


def _request_whole_states(world: World, planner: Any, stored: Mapping[str, Any]) -> None:
    """Make a load planner read each algorithm's state as one value, as `_set_up_saving` has written it."""
    for path, holder in _find_states(planner, planner.original_state_dict):
        name = _name_state(world, path)
        state = holder[path[-1]]
        if name not in stored:
            if path[-1] == KEY:  # the optimizer was saved without an algorithm's state, as in a checkpoint of DDP
                del holder[KEY]
                state = None
            else:  # release 0.2 has one rank's state for all ranks of a node
                name = _join(path)
        _replace_entries(planner, path, name, state)


def _name_for_node(node: int, name: str) -> str:
    return f"{_PREFIX}{node}.{name}"


def _name_state(world: World, path: Path) -> str:
    """Return the name in a checkpoint of this rank's part of an algorithm's state."""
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
    """Replace the planner's flat entries below a path by one named value; only remove them if the value is None."""
    entries = [entry for entry in planner.mappings if entry.startswith(f"{_join(path)}.")]
    for entry in entries:
        del planner.state_dict[entry]
        del planner.mappings[entry]
    if value is not None:
        planner.state_dict[name] = value
        planner.mappings[name] = path


def _compute_checksum(value: Tensor | BytesIO) -> int:
    return crc32(value.getvalue() if isinstance(value, BytesIO) else to_bytes(value).numpy().data)
