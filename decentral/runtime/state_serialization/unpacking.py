"""Restores a State from a JSON tree and named tensors. The package's docstring describes the tree.

Restoring needs a `fresh` State, as the method's `init` makes it, which supplies devices, optimizers and classes.
"""

from collections.abc import Iterator, Mapping
from copy import copy
from dataclasses import MISSING, fields, is_dataclass
from typing import Any

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.optimizer import FlatOptimizer
from decentral.runtime.bitwise_equality import is_bitwise_equal
from decentral.runtime.state_serialization.class_names import find_class, is_in_package, name_class
from decentral.runtime.state_serialization.packing import (
    CPU,
    PLAIN_TYPES,
    get_model_device,
    get_optimizer_state,
    is_named_tuple,
    list_assigned_fields,
)


def unpack(tree: Any, tensors: Mapping[str, Tensor], fresh: object, device: torch.device | None = None) -> Any:
    """Restore the value that `pack` has converted to `tree` and `tensors`.

    If `fresh` is a dataclass, it is updated and returned. Its `x` and the vectors of its local optimizers are filled in
    place, since the training loop and the optimizers refer to them. A tensor goes to the device of the tensor at the
    same place in `fresh`; the state of a local optimizer goes to where torch.optim wants it. A field of a dataclass
    that the tree lacks keeps its value in `fresh`, or else gets its default.

    Args:
        tree: the JSON tree.
        tensors: the tensors by name. They become part of the result, without a copy.
        fresh: the same value as it is at the beginning of a run.
        device: where tensors go that `fresh` does not have; by default the device of `fresh.x`.

    Raises:
        ConfigError: the tree is of another program, or the optimizer does not restore its state.
    """
    return _Unpacker(tensors, fresh, device or get_model_device(fresh)).unpack(tree, fresh, "state")


class _Unpacker:
    """Walks through a tree and a fresh value side by side. `name` is always the path to the current part."""

    def __init__(self, tensors: Mapping[str, Tensor], fresh: object, device: torch.device) -> None:
        self._tensors = tensors
        self._device = device
        self._in_place_ids = {id(optimizer.x) for optimizer in _find_optimizers(fresh)}  # tensors to fill in place
        self._in_place_ids.add(id(getattr(fresh, "x", None)))
        self._root = fresh
        self._restored: dict[str, Tensor] = {}  # by stored name, for the views of them that follow

    def unpack(self, tree: Any, fresh: object, name: str) -> Any:
        if type(tree) in (*PLAIN_TYPES, float):
            return tree
        try:
            ((kind, content),) = tree.items()
            return self._unpack_kind(kind, content, fresh, name)
        except (AttributeError, TypeError, ValueError, KeyError, RuntimeError) as error:
            raise ConfigError(f"{name} cannot be restored ({error}); it was written by another program") from error

    def _unpack_kind(self, kind: str, content: Any, fresh: object, name: str) -> Any:
        match kind:
            case "tensor":
                return self._unpack_tensor(content, fresh, self._device)
            case "host":
                return self._unpack_tensor(content, fresh, CPU)
            case "view":
                return self._unpack_view(content, fresh)
            case "generator":
                generator = torch.Generator(fresh.device if isinstance(fresh, torch.Generator) else CPU)
                generator.set_state(self._tensors[content])
                return generator
            case "optimizer":
                return self._unpack_optimizer(content, fresh, name)
            case "object":
                return self._unpack_dataclass(content, fresh, name)
            case "named":
                return self._unpack_named_tuple(content, fresh, name)
            case "dict":
                fresh_items = fresh if isinstance(fresh, dict) else {}
                pairs = ((self.unpack(key, None, name), item) for key, item in content)
                return {key: self.unpack(item, fresh_items.get(key), f"{name}.{key}") for key, item in pairs}
            case "list":
                return self._unpack_items(content, fresh, name)
            case "tuple":
                return tuple(self._unpack_items(content, fresh, name))
            case "float":
                return float(content)
        raise ValueError(f"unknown kind {kind!r}")

    def _unpack_tensor(self, stored: str, fresh: object, device: torch.device) -> Tensor:
        tensor = self._tensors[stored]
        if isinstance(fresh, Tensor) and id(fresh) in self._in_place_ids:
            if (fresh.shape, fresh.dtype) != (tensor.shape, tensor.dtype):
                raise ValueError(f"found {tuple(tensor.shape)} {tensor.dtype}, required {tuple(fresh.shape)}")
            tensor = fresh.copy_(tensor)
        tensor = tensor.to(fresh.device if isinstance(fresh, Tensor) else device)
        self._restored[stored] = tensor
        return tensor

    def _unpack_view(self, content: Any, fresh: object) -> Tensor:
        stored, offset, size, stride = content
        base = self._restored[stored]
        if isinstance(fresh, Tensor) and fresh.data_ptr() == base.data_ptr() and fresh.shape == base.shape:
            return fresh
        return base.as_strided(size, stride, offset)

    def _unpack_optimizer(self, content: Any, fresh: object, name: str) -> FlatOptimizer:
        if not isinstance(fresh, FlatOptimizer):
            raise ConfigError(f"{name} cannot be restored: init does not create a local optimizer there")
        x, state = content
        self.unpack(x, fresh.x, f"{name}.x")
        # load_state_dict moves the state to the parameters' device, but leaves step counters on the CPU.
        model_device = self._device
        self._device = CPU
        state = self.unpack(state, get_optimizer_state(fresh), f"{name}.optimizer")
        self._device = model_device
        fresh.optimizer.load_state_dict(state)
        _restore_dtypes(get_optimizer_state(fresh)["state"], state["state"])
        # Only the stored keys are compared, since release 0.1 stored just "state" and "param_groups".
        loaded = {key: part for key, part in get_optimizer_state(fresh).items() if key in state}
        if not is_bitwise_equal(loaded, state):
            kind = type(fresh.optimizer).__name__
            raise ConfigError(f"{name} cannot be restored: {kind}.load_state_dict changes what state_dict gave")
        return fresh

    def _unpack_items(self, items: Any, fresh: object, name: str) -> list[Any]:
        fresh_items = fresh if isinstance(fresh, list | tuple) and len(fresh) == len(items) else [None] * len(items)
        return [self.unpack(item, fresh_items[index], f"{name}.{index}") for index, item in enumerate(items)]

    def _unpack_named_tuple(self, content: Any, fresh: object, name: str) -> Any:
        module, qualified, items = content
        kind = find_class(module, qualified, fresh)
        if not is_named_tuple(kind):
            raise ValueError(f"{qualified} is not a named tuple")
        return kind(*self._unpack_items(items, fresh, name))

    def _unpack_dataclass(self, content: Any, fresh: object, name: str) -> Any:
        module, qualified, parts = content
        # A method that now consists of an update rule and a mixer once had a State class of its own, which is gone.
        has_parts = is_in_package(module) and hasattr(fresh, "earlier_scratch")
        kind = type(fresh) if has_parts else find_class(module, qualified, fresh)
        parts = move_fields_to_parts(parts, fresh)
        if not is_dataclass(kind):
            raise ValueError(f"{qualified} is not a dataclass")
        if isinstance(fresh, kind):  # also of a subclass, to which a later release has added fields
            restored = fresh if fresh is self._root else copy(fresh)
        else:
            restored = _create_with_defaults(kind)
        field_names = [field.name for field in fields(kind)]
        kept = parts.keys() - {*getattr(kind, "dropped_fields", ())}
        for field in sorted(kept, key=field_names.index):  # an unknown field raises ValueError
            value = self.unpack(parts[field], getattr(fresh, field, None), f"{name}.{field}")
            object.__setattr__(restored, field, value)
        return restored


def move_fields_to_parts(trees: Mapping[str, Any], fresh: Any) -> Mapping[str, Any]:
    """Convert the stored fields of a State from the flat layout of earlier releases to the current layout.

    Earlier releases stored the fields of the update rule and of the mixer directly in the State. They are moved into
    the fields `rule` and `mixer`, and fields that `fresh.earlier_scratch` lists are dropped. Trees that need no
    conversion are returned as they are.

    Args:
        trees: the tree of each stored field, by the field's name.
        fresh: the State at the beginning of a run.
    """
    if not hasattr(fresh, "earlier_scratch") or "mixer" in trees:
        return trees
    rest = dict(trees)
    nested: dict[str, Any] = {"rule": None, "mixer": None}
    for name in nested:
        part = getattr(fresh, name)
        if is_dataclass(part):
            part_trees = {field.name: rest.pop(field.name) for field in fields(part) if field.name in rest}
            nested[name] = {"object": [*name_class(type(part)), part_trees]}
    return {name: tree for name, tree in rest.items() if name not in fresh.earlier_scratch} | nested


def _restore_dtypes(loaded: Mapping[Any, Any], saved: Mapping[Any, Any]) -> None:
    """Give a loaded optimizer state the dtypes with which it was saved.

    `load_state_dict` converts the state to the parameters' dtype, but NAdam, for example, keeps float32 beside float64.
    """
    for key, value in loaded.items():
        stored = saved.get(key)
        if isinstance(value, dict) and isinstance(stored, dict):
            _restore_dtypes(value, stored)
        elif isinstance(value, Tensor) and isinstance(stored, Tensor) and value.dtype != stored.dtype:
            value.data = stored.to(value.device)


def _create_with_defaults(kind: type[Any]) -> Any:
    """Return an object of a dataclass in which only the fields that have defaults are set."""
    created = object.__new__(kind)
    for field in fields(kind):
        default = field.default if field.default_factory is MISSING else field.default_factory()
        if default is not MISSING:
            object.__setattr__(created, field.name, default)
    return created


def _find_optimizers(value: object) -> Iterator[FlatOptimizer]:
    """Yield every local optimizer within a value."""
    if isinstance(value, FlatOptimizer):
        yield value
    elif isinstance(value, dict):
        for item in value.values():
            yield from _find_optimizers(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _find_optimizers(item)
    elif is_dataclass(value):
        for field in list_assigned_fields(value):
            yield from _find_optimizers(getattr(value, field))
