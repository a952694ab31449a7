"""Saves, loads, copies and observes the fields that a method adds to its `State`.

These are all fields but the model `x` and the local optimizer `local`. They are saved as tensors by name, and a tree
that describes their structure (see `state_serialization`). `Node` uses this for checkpoints, and the integration with a
user's training loop also to notice whether a step has changed the state.
"""

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import fields, is_dataclass
from typing import Any

from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import State
from decentral.runtime.state_serialization import move_fields_to_parts, pack, unpack

_ROOT = "state"


def get_own_fields(state: State) -> dict[str, Any]:
    """Return the fields of a State other than the model and the local optimizer."""
    return {field.name: getattr(state, field.name) for field in fields(state) if field.name not in ("x", "local")}


def save_fields(state: State) -> dict[str, Any]:
    """Return a copy of the method's fields for a checkpoint.

    Returns:
        A dict with "algorithm", copies of the fields' tensors in CPU memory by name, and "tree", their structure.
    """
    return pack_fields(get_own_fields(state), state)


def copy_fields(state: State) -> State:
    """Return a deep copy of a State. Only the model and the local optimizer are shared with the original."""
    return deepcopy(state, {id(state.x): state.x, id(state.local): state.local})


def pack_copied_fields(copy: State) -> dict[str, Any]:
    """Pack a State from `copy_fields` in the format of `save_fields`, without copying its tensors a second time."""
    packed = _pack(get_own_fields(copy), copy)
    packed["algorithm"] = {name: tensor.cpu() for name, tensor in packed["algorithm"].items()}
    return packed


def pack_fields(values: dict[str, Any], state: State) -> dict[str, Any]:
    """Pack copies of `values`, which are fields by name, in the format of `save_fields`; `state` gives the device."""
    packed = _pack(values, state)
    packed["algorithm"] = {name: tensor.to("cpu", copy=True) for name, tensor in packed["algorithm"].items()}
    return packed


def _pack(values: dict[str, Any], state: State) -> dict[str, Any]:
    tree, tensors = pack(values, _ROOT, state.x.device)
    return {"algorithm": {name.removeprefix(f"{_ROOT}."): tensor for name, tensor in tensors.items()}, "tree": tree}


def load_fields(state: State, saved: Mapping[str, Any]) -> set[str]:
    """Restore a State's fields from a result of `save_fields`, and return the names of the restored fields.

    Raises:
        ConfigError: a saved field does not exist in this State.
    """
    current = get_own_fields(state)
    tensors = {f"{_ROOT}.{name}": tensor.clone() for name, tensor in saved["algorithm"].items()}
    trees = move_fields_to_parts(dict(saved["tree"]["dict"]), state)
    loaded = unpack({"dict": list(trees.items())}, tensors, current, state.x.device)
    if unknown := sorted(loaded.keys() - current.keys()):
        raise ConfigError(
            f"found a checkpoint whose algorithm state has the unknown fields {unknown}; required: some of "
            f"{sorted(current)}; load it with the code that saved it"
        )
    for name, value in loaded.items():
        setattr(state, name, value)
    return set(loaded)


def list_tensors(state: State) -> dict[str, Tensor]:
    """Return the tensors of a State by name, without the model, the local optimizer and volatile fields."""
    stable_fields = {name: value for name, value in get_own_fields(state).items() if not _is_volatile(value)}
    _, tensors = pack(stable_fields, _ROOT, state.x.device)
    return tensors


def _is_volatile(value: object) -> bool:
    """Whether other threads change a field's value, as the responder of streams does."""
    return bool(getattr(value, "is_volatile", False))


def observe_state(state: State) -> list[object]:
    """Return a cheap summary of a State; compare two summaries to see whether the State has changed in between.

    A tensor is represented by its identity and its version counter, so no numbers are read. The local optimizer is left
    out, and changes inside a volatile field are not seen.
    """
    return [_observe(getattr(state, field.name)) for field in fields(state) if field.name != "local"]


def _observe(value: Any) -> object:
    match value:
        case Tensor():
            return id(value), value._version
        case dict():
            return [(key, _observe(item)) for key, item in value.items()]
        case list() | tuple():
            return [_observe(item) for item in value]
        case None | bool() | int() | float() | str():
            return value
    if is_dataclass(value) and not _is_volatile(value):
        return [_observe(getattr(value, part.name)) for part in fields(value)]
    return id(value)
