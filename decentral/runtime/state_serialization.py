"""Converts a State to named tensors and a JSON tree, and back, without any code in the State's class.

Finite numbers, strings, booleans and None stand for themselves in the tree; any other value is a mapping with one key:

    {"tensor": name}                          the stored tensor of that name
    {"host": name}                            the same, kept on the CPU while the model is on a GPU
    {"view": [name, offset, size, stride]}    memory shared with a stored tensor
    {"generator": name}                       the state of a torch.Generator
    {"optimizer": [x, state_dict]}            a local optimizer and the flat vector to which it is bound
    {"object": [module, class, {field: ...}]} a dataclass;  {"named": [module, class, [...]]}  a named tuple;
                                              for this package's classes, `module` is "decentral" in all its modules
    {"dict": [[key, value], ...]}, {"list": [...]}, {"tuple": [...]}, {"float": "nan"}
"""

import json
import math
import sys
import warnings
from collections.abc import Iterator, Mapping
from copy import copy
from dataclasses import MISSING, fields, is_dataclass
from typing import Any

import torch
from safetensors.torch import load, save
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import Transient
from decentral.interface.optimizer import FlatOptimizer
from decentral.interface.peer import Ticket
from decentral.optim.lookahead import MultilayerLookahead
from decentral.runtime.bitwise_equality import is_bitwise_equal

_ALLOWED = "a State consists of dataclasses, dicts, lists and tuples of tensors, numbers, strings and None"
PACKAGE = "decentral"
HOLD_STATE_CLASSES = (
    "decentral.algorithms.",
    "decentral.interface.",
    "decentral.runtime.simulator.",
    "decentral.experiment.training.deferred_evaluation",
    "decentral.experiment.training.segments",
)
"""Modules that define this package's classes of a State; no two of these classes have the same name."""
_NAMES_IN_0_1 = {
    "decentral.algorithms.custody:Custody": "BackupRecords",
    "decentral.algorithms.custody:Kept": "TokenBackup",
    "decentral.algorithms.public_flow:PublicFlow": "PublicLaplacian",
    "decentral.algorithms.token_round:Crowd": "TokenPopulation",
    "decentral.training.albums:Kept": "ModelSnapshot",
    "decentral.training.cuts:Course": "NodeProgress",
    "decentral.transport.clock.course:LinkCourse": "SimulatedLinkState",
    "decentral.transport.clock.course:NodeCourse": "SimulatedNodeState",
}
"""Today's names of classes to which checkpoints of release 0.1 refer by another one."""
_CPU = torch.device("cpu")
_PLAIN = (bool, int, str, type(None))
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
    """Return the tree of a value and its tensors by name, which share memory with the value.

    Args:
        name: prefix of the tensors' names.
        device: of the model; that of the value's `x` by default.

    Raises:
        ConfigError: a part of the value cannot be stored; the message names the part.
    """
    packer = _Packer(device or _model_device(value))
    return packer.pack(value, name), packer.tensors


def unshare_memory(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Clone tensors that share memory with an earlier one, because safetensors refuses to save shared memory."""
    seen: set[int] = set()
    unshared = {}
    for name, tensor in tensors.items():
        address = tensor.untyped_storage().data_ptr()
        unshared[name] = tensor.clone() if address in seen else tensor
        seen.add(address)
    return unshared


def write_bytes(document: object, tensors: Mapping[str, Tensor]) -> bytes:
    """Return tensors as safetensors, with a JSON document in their header."""
    on_cpu = {name: tensor.cpu() for name, tensor in tensors.items()}
    return save(unshare_memory(on_cpu), {"document": json.dumps(document)})


def read_bytes(content: bytes) -> tuple[Any, dict[str, Tensor]]:
    """Return the document and the tensors of `write_bytes`."""
    header = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])
    return json.loads(header["__metadata__"]["document"]), load(content)


def _model_device(value: object) -> torch.device:
    """Return the device of a State's model, on which its algorithm computes."""
    x = getattr(value, "x", None)
    return x.device if isinstance(x, Tensor) else _CPU


class _Packer:
    def __init__(self, device: torch.device) -> None:
        self._device = device
        self.tensors: dict[str, Tensor] = {}
        self._owners: dict[int, tuple[str, Tensor]] = {}  # by memory address: the stored tensor and its name
        self._seen: dict[int, tuple[str, object]] = {}  # containers by id, kept alive so that no id is used twice

    def pack(self, value: object, name: str) -> Any:
        if type(value) in _PLAIN:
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
        return self._structure(value, name)

    def _structure(self, value: object, name: str) -> Any:
        if type(value) is dict:
            return {
                "dict": [[self._check_key(key, name), self.pack(item, f"{name}.{key}")] for key, item in value.items()]
            }
        if isinstance(value, list | tuple) and type(value) in (list, tuple):
            items = [self.pack(item, f"{name}.{index}") for index, item in enumerate(value)]
            return {type(value).__name__: items}
        if isinstance(value, Ticket) and value.received is None:
            raise ConfigError(f"a checkpoint cannot hold {name}: its exchange is under way, or has been collected")
        if _is_named_tuple(type(value)):
            items = [self.pack(item, f"{name}.{index}") for index, item in enumerate(value)]  # type: ignore[arg-type, var-annotated]
            return {"named": [*_reference(type(value)), items]}
        if is_dataclass(value) and not isinstance(value, type):
            own = {field.name for field in fields(value)}
            if extra := sorted(vars(value).keys() - own) if hasattr(value, "__dict__") else []:
                raise ConfigError(f"a checkpoint cannot hold {name}.{extra[0]}: it is no field of the dataclass")
            parts = {field: self.pack(getattr(value, field), f"{name}.{field}") for field in _assigned_fields(value)}
            return {"object": [*_reference(type(value)), parts]}
        raise ConfigError(f"a checkpoint cannot hold {name}, of type {type(value).__name__}; {_ALLOWED}")

    def _pack_optimizer(self, bound: FlatOptimizer, name: str) -> Any:
        state = _optimizer_state(bound)
        further = [key for key in state if key not in ("state", "param_groups")]
        if further and not isinstance(bound.optimizer, MultilayerLookahead):  # which cannot resume without them
            try:
                pack(state, f"{name}.optimizer", self._device)
            except ConfigError as error:  # release 0.1 ran such optimizers, and stored torch's two keys
                warnings.warn(f"{error}; it leaves out {further}, so a resumed run may differ", stacklevel=1)
                state = {key: part for key, part in state.items() if key not in further}
        return {"optimizer": [self.pack(bound.x, f"{name}.x"), self.pack(state, f"{name}.optimizer")]}

    def _check_key(self, key: object, name: str) -> Any:
        if type(key) not in (*_PLAIN, float, tuple):
            raise ConfigError(f"a checkpoint cannot hold {name}: its key {key!r} is no number, string or tuple")
        return self.pack(key, name)

    def _check_unique(self, value: object, name: str) -> None:
        """Raise ConfigError for a second reference to a container: after a restart it would refer to a copy."""
        if first := self._seen.get(id(value)):
            raise ConfigError(f"a checkpoint cannot hold {name}: it is the same object as {first[0]}; keep one of them")
        self._seen[id(value)] = name, value

    def _pack_tensor(self, tensor: Tensor, name: str) -> Any:
        if tensor.layout != torch.strided or tensor.dtype not in _DTYPES or tensor.device.type == "meta":
            kind = f"{tensor.layout} {tensor.dtype} on {tensor.device}"
            raise ConfigError(f"a checkpoint cannot hold {name}, a tensor of {kind}; dense real ones are required")
        address = tensor.untyped_storage().data_ptr()
        if tensor.numel() == 0 or address not in self._owners:
            stored = self._store(tensor, name)
            self._owners[address] = stored, tensor
            return {"host" if tensor.device == _CPU != self._device else "tensor": stored}
        owner, whole = self._owners[address]
        # The offset within the stored tensor, which may itself lie in larger memory, such as a message's.
        offset = tensor.storage_offset() - whole.storage_offset()
        end = offset + 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
        if not whole.is_contiguous() or whole.dtype != tensor.dtype or offset < 0 or end > whole.numel():
            raise ConfigError(f"a checkpoint cannot hold {name}: it shares memory with {owner}; keep a clone in one")
        return {"view": [owner, offset, list(tensor.shape), list(tensor.stride())]}

    def _store(self, tensor: Tensor, name: str) -> str:
        while name in self.tensors:
            name += "'"
        self.tensors[name] = tensor.detach().contiguous()
        return name


def _optimizer_state(bound: FlatOptimizer) -> dict[str, Any]:
    """Return the optimizer's state_dict with its outer containers copied to a plain dict and list."""
    state = bound.optimizer.state_dict()
    return {**state, "state": dict(state["state"]), "param_groups": list(state["param_groups"])}


def _assigned_fields(value: Any) -> Iterator[str]:
    return (field.name for field in fields(value) if hasattr(value, field.name))


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def unpack(tree: Any, tensors: Mapping[str, Tensor], fresh: object, device: torch.device | None = None) -> Any:
    """Return the value of a tree.

    If `fresh` is a dataclass, the result is `fresh` itself. Its `x` and the vectors of its local optimizers are also
    filled in place, since the training loop and the optimizers refer to them. Tensors go to the device of their
    counterpart in `fresh`, those of a local optimizer to where torch.optim wants them. A field of a dataclass that the
    tree lacks keeps its value in `fresh`, or else gets its default.

    Args:
        tensors: by name; they become part of the value.
        fresh: the value at the beginning of a run.
        device: of tensors without a counterpart in `fresh`; that of its `x` by default.

    Raises:
        ConfigError: the tree is of another program, or the optimizer does not restore its state.
    """
    return _Unpacker(tensors, fresh, device or _model_device(fresh)).unpack(tree, fresh, "state")


class _Unpacker:
    def __init__(self, tensors: Mapping[str, Tensor], fresh: object, device: torch.device) -> None:
        self._tensors = tensors
        self._device = device
        self._in_place_ids = {id(optimizer.x) for optimizer in _find_optimizers(fresh)} | {
            id(getattr(fresh, "x", None))
        }
        self._root = fresh
        self._restored: dict[str, Tensor] = {}

    def unpack(self, tree: Any, fresh: object, name: str) -> Any:
        if type(tree) in (*_PLAIN, float):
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
                return self._unpack_tensor(content, fresh, _CPU)
            case "view":
                return self._unpack_view(content, fresh)
            case "generator":
                generator = torch.Generator(fresh.device if isinstance(fresh, torch.Generator) else _CPU)
                generator.set_state(self._tensors[content])
                return generator
            case "optimizer":
                return self._unpack_optimizer(content, fresh, name)
            case "object":
                return self._unpack_dataclass(content, fresh, name)
            case "named":
                return self._unpack_named_tuple(content, fresh, name)
            case "dict":
                old = fresh if isinstance(fresh, dict) else {}
                pairs = ((self.unpack(key, None, name), item) for key, item in content)
                return {key: self.unpack(item, old.get(key), f"{name}.{key}") for key, item in pairs}
            case "list":
                return self._items(content, fresh, name)
            case "tuple":
                return tuple(self._items(content, fresh, name))
            case "float":
                return float(content)
        raise ValueError(f"no kind {kind!r}")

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
            raise ConfigError(f"{name} cannot be restored: init makes no local optimizer there")
        x, state = content
        self.unpack(x, fresh.x, f"{name}.x")
        # load_state_dict moves the state to the parameters' device, but leaves step counters on the CPU.
        before = self._device
        self._device = _CPU
        state = self.unpack(state, _optimizer_state(fresh), f"{name}.optimizer")
        self._device = before
        fresh.optimizer.load_state_dict(state)
        _restore_dtypes(_optimizer_state(fresh)["state"], state["state"])
        # Release 0.1 stored no other keys than torch's two.
        if not is_bitwise_equal({key: part for key, part in _optimizer_state(fresh).items() if key in state}, state):
            kind = type(fresh.optimizer).__name__
            raise ConfigError(f"{name} cannot be restored: {kind}.load_state_dict changes what state_dict gave")
        return fresh

    def _items(self, items: Any, fresh: object, name: str) -> list[Any]:
        old = fresh if isinstance(fresh, list | tuple) and len(fresh) == len(items) else [None] * len(items)
        return [self.unpack(item, old[index], f"{name}.{index}") for index, item in enumerate(items)]

    def _unpack_named_tuple(self, content: Any, fresh: object, name: str) -> Any:
        module, qualified, items = content
        kind = _find_class(module, qualified, fresh)
        if not _is_named_tuple(kind):
            raise ValueError(f"{qualified} is no named tuple")
        return kind(*self._items(items, fresh, name))

    def _unpack_dataclass(self, content: Any, fresh: object, name: str) -> Any:
        module, qualified, parts = content
        has_parts = _is_own(module) and hasattr(fresh, "earlier_scratch")  # each such method had a class of its own
        kind = type(fresh) if has_parts else _find_class(module, qualified, fresh)
        parts = move_fields_to_parts(parts, fresh)
        if not is_dataclass(kind):
            raise ValueError(f"{qualified} is no dataclass")
        if isinstance(fresh, kind):  # also of a subclass, to which a later release has added fields
            restored = fresh if fresh is self._root else copy(fresh)
        else:
            restored = _create_with_defaults(kind)
        for field in sorted(parts, key=lambda field: [f.name for f in fields(kind)].index(field)):
            value = self.unpack(parts[field], getattr(fresh, field, None), f"{name}.{field}")
            object.__setattr__(restored, field, value)
        return restored


def move_fields_to_parts(trees: Mapping[str, Any], fresh: Any) -> Mapping[str, Any]:
    """Return the trees of a State's fields; if a release has stored those of its rule and mixer flat, within these."""
    if not hasattr(fresh, "earlier_scratch") or "mixer" in trees:
        return trees
    rest = dict(trees)
    nested = dict[str, Any](rule=None, mixer=None)
    for name in nested:
        if is_dataclass(part := getattr(fresh, name)):
            own = {field.name: rest.pop(field.name) for field in fields(part) if field.name in rest}
            nested[name] = {"object": [*_reference(type(part)), own]}
    return {name: tree for name, tree in rest.items() if name not in fresh.earlier_scratch} | nested


def _restore_dtypes(loaded: Mapping[Any, Any], saved: Mapping[Any, Any]) -> None:
    """Undo that torch converts an optimizer's state to the parameters' dtype; NAdam has float32 beside float64."""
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


def _reference(kind: type) -> tuple[str, str]:
    """Return the module and name of a class for files; this package's modules are left out, since they may change."""
    return PACKAGE if _is_own(kind.__module__) else kind.__module__, kind.__qualname__


def _is_own(module: str) -> bool:
    return module.partition(".")[0] == PACKAGE


def _find_class(module: str, qualified: str, fresh: object) -> type:
    """Return the class that a file refers to, from modules already imported: a file must never cause an import."""
    if _reference(type(fresh)) == (module, qualified):
        return type(fresh)
    searched = [module]
    if _is_own(module):  # release 0.1 wrote the module's full name
        qualified = _NAMES_IN_0_1.get(f"{module}:{qualified}", qualified)
        searched = [name for name in [*sys.modules] if name.startswith(HOLD_STATE_CLASSES)]
    for name in searched:
        found: Any = sys.modules.get(name)
        for part in qualified.split("."):
            found = getattr(found, part, None)
        if isinstance(found, type):
            return found
    raise ValueError(f"no class {qualified} in {module}")


def _find_optimizers(value: object) -> Iterator[FlatOptimizer]:
    if isinstance(value, FlatOptimizer):
        yield value
    elif isinstance(value, dict):
        for item in value.values():
            yield from _find_optimizers(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _find_optimizers(item)
    elif is_dataclass(value):
        for field in _assigned_fields(value):
            yield from _find_optimizers(getattr(value, field))
