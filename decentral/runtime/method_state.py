"""The fields of a State other than model and local optimizer, as tensors by name and a tree (`state_serialization`)."""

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
    """Return copies of the fields' tensors in main memory as `algorithm`, and their structure as `tree`."""
    return pack_fields(get_own_fields(state), state)


def copy_fields(state: State) -> State:
    """Return a State with copies of the fields, which shares the model and the local optimizer."""
    return deepcopy(state, {id(state.x): state.x, id(state.local): state.local})


def pack_copied_fields(copy: State) -> dict[str, Any]:
    """Return what `save_fields` would for a result of `copy_fields`, without a second copy of its tensors."""
    packed = _pack(get_own_fields(copy), copy)
    packed["algorithm"] = {name: tensor.cpu() for name, tensor in packed["algorithm"].items()}
    return packed


def pack_fields(values: dict[str, Any], state: State) -> dict[str, Any]:
    """Return what `save_fields` would, if a State had these values."""
    packed = _pack(values, state)
    packed["algorithm"] = {name: tensor.to("cpu", copy=True) for name, tensor in packed["algorithm"].items()}
    return packed


def _pack(values: dict[str, Any], state: State) -> dict[str, Any]:
    tree, tensors = pack(values, _ROOT, state.x.device)
    return {"algorithm": {name.removeprefix(f"{_ROOT}."): tensor for name, tensor in tensors.items()}, "tree": tree}


def load_fields(state: State, saved: Mapping[str, Any]) -> set[str]:
    """Set the fields that `save_fields` has returned, and return their names.

    Raises:
        ConfigError: the State lacks one of them.
    """
    current = get_own_fields(state)
    tensors = {f"{_ROOT}.{name}": tensor.clone() for name, tensor in saved["algorithm"].items()}
    trees = move_fields_to_parts(dict(saved["tree"]["dict"]), state)
    loaded = unpack({"dict": list(trees.items())}, tensors, current, state.x.device)
    if unknown := sorted(loaded.keys() - current.keys()):
        raise ConfigError(
            f"found a checkpoint with the algorithm's state {unknown}; required: some of {sorted(current)}; load it "
            "with the code that saved it"
        )
    for name, value in loaded.items():
        setattr(state, name, value)
    return set(loaded)


def list_tensors(state: State) -> dict[str, Tensor]:
    """Return the tensors of a state by name, without the model's, the local optimizer's and a responder's."""
    steady = {name: value for name, value in get_own_fields(state).items() if not _is_volatile(value)}
    return pack(steady, "state", state.x.device)[1]


def _is_volatile(value: object) -> bool:
    return bool(getattr(value, "is_volatile", False))


def observe_state(state: State) -> list[object]:
    """Return the versions of the state's tensors, and its other values: they differ once the state has changed."""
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
