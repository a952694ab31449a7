"""Converts a State to a JSON tree and named tensors. The package's docstring describes the tree."""

import math
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from typing import Any

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import Transient
from decentral.interface.optimizer import FlatOptimizer
from decentral.interface.peer import Ticket
from decentral.runtime.state_serialization.class_names import name_class

_ALLOWED = "a State consists of dataclasses, dicts, lists and tuples of tensors, numbers, strings and None"
CPU = torch.device("cpu")
PLAIN_TYPES = (bool, int, str, type(None))
_DTYPES = (
    torch.bool,
    torch.uint8,
    torch.int8,
    torch.int16,
    torch.int32,
    torch.int64,
    torch.float16,
    torch.bfloat16,
    torch.float32,
    torch.float64,
)


def pack(value: object, name: str, device: torch.device | None = None) -> tuple[Any, dict[str, Tensor]]:
    """Return the tree of a value, and its tensors by name. Contiguous tensors share memory with the value.

    Args:
        value: a State, or a part of one.
        name: prefix of the tensors' names, and the value's name in errors.
        device: the model's device; by default the device of `value.x`.

    Raises:
        ConfigError: a part of the value cannot be stored; the message names the part.
    """
    packer = _Packer(device or get_model_device(value))
    return packer.pack(value, name), packer.tensors


def get_model_device(value: object) -> torch.device:
    """Return the device of a State's model, on which its algorithm computes."""
    x = getattr(value, "x", None)
    return x.device if isinstance(x, Tensor) else CPU


class _Packer:
    """Walks through one value, and collects its tensors in `tensors`. `name` is always the path to the current part."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.tensors: dict[str, Tensor] = {}
        self._owners: dict[int, list[tuple[str, Tensor]]] = {}  # by storage: the stored tensors and their names
        self._seen: dict[int, tuple[str, object]] = {}  # containers by id, kept alive so that no id is used twice

    def pack(self, value: object, name: str) -> Any:
        if type(value) in PLAIN_TYPES:
            return value
        if isinstance(value, Transient):
            return None
        if type(value) is float:
            return value if math.isfinite(value) else {"float": str(value)}
        if isinstance(value, Tensor):
            return self._pack_tensor(value, name)
        if type(value) is not tuple:
            self._check_unique(value, name)
        if isinstance(value, torch.Generator):
            return {"generator": self._store(value.get_state(), name)}
        if isinstance(value, FlatOptimizer):
            return self._pack_optimizer(value, name)
        return self._pack_container(value, name)

    def _pack_container(self, value: object, name: str) -> Any:
        if type(value) is dict:
            pairs = [[self._pack_key(key, name), self.pack(item, f"{name}.{key}")] for key, item in value.items()]
            return {"dict": pairs}
        if isinstance(value, list | tuple) and type(value) in (list, tuple):
            items = [self.pack(item, f"{name}.{index}") for index, item in enumerate(value)]
            return {type(value).__name__: items}
        if isinstance(value, Ticket) and value.received is None:
            raise ConfigError(f"a checkpoint cannot hold {name}: its exchange is in progress, or has been collected")
        if is_named_tuple(type(value)):
            items = [self.pack(item, f"{name}.{index}") for index, item in enumerate(value)]  # type: ignore[arg-type, var-annotated]
            return {"named": [*name_class(type(value)), items]}
        if is_dataclass(value) and not isinstance(value, type):
            field_names = {field.name for field in fields(value)}
            attributes = getattr(value, "__dict__", {})  # a dataclass with slots has none
            if extra := sorted(attributes.keys() - field_names):
                raise ConfigError(f"a checkpoint cannot hold {name}.{extra[0]}: it is not a field of the dataclass")
            parts = {
                field: self.pack(getattr(value, field), f"{name}.{field}") for field in list_assigned_fields(value)
            }
            return {"object": [*name_class(type(value)), parts]}
        raise ConfigError(f"a checkpoint cannot hold {name}, of type {type(value).__name__}; {_ALLOWED}")

    def _pack_optimizer(self, bound: FlatOptimizer, name: str) -> Any:
        state = get_optimizer_state(bound)
        return {"optimizer": [self.pack(bound.x, f"{name}.x"), self.pack(state, f"{name}.optimizer")]}

    def _pack_key(self, key: object, name: str) -> Any:
        if type(key) not in (*PLAIN_TYPES, float, tuple):
            raise ConfigError(f"a checkpoint cannot hold {name}: its key {key!r} is not a number, string or tuple")
        return self.pack(key, name)

    def _check_unique(self, value: object, name: str) -> None:
        """Raise ConfigError for a second reference to a container: after a restart it would refer to a copy."""
        if first := self._seen.get(id(value)):
            raise ConfigError(f"a checkpoint cannot hold {name}: it is the same object as {first[0]}; keep one of them")
        self._seen[id(value)] = name, value

    def _pack_tensor(self, tensor: Tensor, name: str) -> Any:
        """Store a tensor, or describe it as a view if it shares memory with a tensor that is stored already."""
        if tensor.layout != torch.strided or tensor.dtype not in _DTYPES or tensor.device.type == "meta":
            kind = f"{tensor.layout} {tensor.dtype} on {tensor.device}"
            raise ConfigError(f"a checkpoint cannot hold {name}, a tensor of {kind}; dense real ones are required")
        owners = self._owners.setdefault(tensor.untyped_storage().data_ptr(), [])
        overlapping = next((entry for entry in owners if _may_overlap(tensor, entry[1])), None)
        if overlapping is None:
            stored = self._store(tensor, name)
            owners.append((stored, tensor))
            is_kept_on_host = tensor.device == CPU and self._device != CPU
            return {"host" if is_kept_on_host else "tensor": stored}
        owner, owner_tensor = overlapping
        # The offset within the stored tensor, which may itself lie in larger memory, such as a message's.
        offset = tensor.storage_offset() - owner_tensor.storage_offset()
        end = offset + _count_spanned(tensor)
        if (
            not owner_tensor.is_contiguous()
            or owner_tensor.dtype != tensor.dtype
            or offset < 0
            or end > owner_tensor.numel()
        ):
            raise ConfigError(
                f"a checkpoint cannot hold {name}: it shares memory with {owner}; store a clone in one of them"
            )
        return {"view": [owner, offset, list(tensor.shape), list(tensor.stride())]}

    def _store(self, tensor: Tensor, name: str) -> str:
        """Add a tensor to `tensors`, and return its name, which gets apostrophes if it is taken."""
        while name in self.tensors:
            name += "'"
        self.tensors[name] = tensor.detach().contiguous()
        return name


def _count_spanned(tensor: Tensor) -> int:
    """Return the elements of its storage from a tensor's first to its last."""
    last_index = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return last_index + 1 if tensor.numel() else 0


def _may_overlap(first: Tensor, second: Tensor) -> bool:
    """Return whether the spans of two tensors in one storage have a byte in common."""
    starts = [tensor.data_ptr() for tensor in (first, second)]
    ends = [tensor.data_ptr() + _count_spanned(tensor) * tensor.element_size() for tensor in (first, second)]
    return max(starts) < min(ends)


def get_optimizer_state(bound: FlatOptimizer) -> dict[str, Any]:
    """Return the optimizer's state_dict with its outer containers copied to a plain dict and list."""
    state = bound.optimizer.state_dict()
    return {**state, "state": dict(state["state"]), "param_groups": list(state["param_groups"])}


def list_assigned_fields(value: Any) -> Iterator[str]:
    """Yield the names of the fields of a dataclass that have a value."""
    return (field.name for field in fields(value) if hasattr(value, field.name))


def is_named_tuple(kind: type) -> bool:
    """Return whether a class is a named tuple."""
    return issubclass(kind, tuple) and hasattr(kind, "_fields")
