"""Finds the hidden units of a module that can be permuted, by following axes through its forward pass."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from inspect import signature
from math import gcd
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from decentral.errors import ConfigError
from decentral.nn.axis_rules import METADATA, RULES, Tie, find_tensors


@dataclass(frozen=True)
class Units:
    """Hidden units that share one permutation: those of a layer, or of all layers whose outputs are added.

    Attributes:
        count: number of units; each owns an equal, contiguous piece of every axis.
        axes: names of parameters and buffers, each with a dimension.
        groups: number of groups of a GroupNorm, whose units must stay together.
    """

    count: int
    axes: tuple[tuple[str, int], ...]
    groups: int = 1

    def draw_order(self, generator: torch.Generator | None = None) -> Tensor:
        """Draw a permutation `(count,)` that keeps the groups together."""
        size = self.count // self.groups
        groups = torch.randperm(self.groups, generator=generator, device="cpu")
        return torch.cat([group * size + torch.randperm(size, generator=generator, device="cpu") for group in groups])


@dataclass(eq=False)
class _Axis:
    """An element of a union-find structure; a root speaks for all axes that are tied to it."""

    pieces: int  # that can be permuted; 1 if the order is fixed
    groups: set[int] = field(default_factory=set)
    parent: "_Axis | None" = None

    @property
    def root(self) -> "_Axis":
        axis = self
        while axis.parent is not None:
            axis.parent = axis.parent.parent or axis.parent
            axis = axis.parent
        return axis

    def tie(self, other: "_Axis") -> None:
        root, joined = self.root, other.root
        if root is not joined:
            root.pieces, root.groups, joined.parent = gcd(root.pieces, joined.pieces), root.groups | joined.groups, root


class _Tracer(TorchFunctionMode):
    """Ties the axes of all tensors that functions of torch take and return."""

    def __init__(self, permutable: Sequence[Tensor]) -> None:
        super().__init__()
        self._permutable = {id(tensor) for tensor in permutable}
        # By id, in the order of first use. Holding a tensor keeps its id from being used again.
        self.seen: dict[int, tuple[Tensor, list[_Axis]]] = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(func, "__name__", "")
        name = (getattr(func.__self__, "__name__", "") if name == "__get__" else name).strip("_")
        if name in METADATA:
            return func(*args, **kwargs)
        inputs = list(find_tensors((args, kwargs)))
        for tensor in inputs:
            self._add(tensor, id(tensor) in self._permutable)
        before = [_read_geometry(tensor) for tensor in inputs]
        result = func(*args, **kwargs)
        for tensor in find_tensors(result):
            self._add(tensor, True)
        if before != [_read_geometry(tensor) for tensor in inputs]:  # such as by transpose_
            self.fix((inputs, result))
            self.seen |= {id(tensor): (tensor, [_Axis(1) for _ in tensor.shape]) for tensor in inputs}
            return result
        self._apply(_find_ties(name, result, args, kwargs), [*inputs, *find_tensors(result)])
        if name == "group_norm":
            self.seen[id(result)][1][1].root.groups.add(args[1] if len(args) > 1 else kwargs["num_groups"])
        return result

    def _add(self, tensor: Tensor, is_free: bool) -> None:
        if id(tensor) not in self.seen:
            self.seen[id(tensor)] = tensor, [_Axis(max(size, 1) if is_free else 1) for size in tensor.shape]

    def _apply(self, ties: Sequence[Tie], tensors: Sequence[Tensor]) -> None:
        untied = {axis for tensor in tensors for axis in self.seen[id(tensor)][1]}
        for tie in ties:
            axes = [self.seen[id(tensor)][1][dim] for tensor, dim in tie]
            untied.difference_update(axes)
            for axis in axes[1:]:
                axes[0].tie(axis)
        for axis in untied:
            axis.root.pieces = 1

    def fix(self, value: Any) -> None:
        """Fix the order of all axes of the tensors in a value."""
        for tensor in find_tensors(value):
            self._add(tensor, False)
            self._apply([], [tensor])


def _read_geometry(tensor: Tensor) -> tuple[Sequence[int], Sequence[int]]:
    return tensor.shape, tensor.stride() if tensor.layout == torch.strided else ()


def _find_ties(name: str, result: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Tie]:
    if name not in RULES or not isinstance(result, Tensor):
        return []
    try:
        signature(RULES[name]).bind(result, *args, **kwargs)
    except TypeError:  # a form of the call that the rule does not know
        return []
    return list(RULES[name](result, *args, **kwargs))


def trace_units(module: nn.Module, run: Callable[[], Any]) -> list[Units]:
    """Return the permutable units in the order of their first use; the module is left in evaluation mode.

    Frozen parameters and buffers other than running statistics keep their order, since nodes do not exchange them.

    Args:
        run: calls the module and returns its outputs; once in training mode and once in evaluation mode.

    Raises:
        ConfigError: a trained parameter is not used, so that it is unknown which units it reads.
    """
    trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    statistics = {name: b for name, b in module.named_buffers() if name.endswith(("running_mean", "running_var"))}
    tensors: dict[str, Tensor] = {**trained, **statistics}
    tracer = _Tracer(list(tensors.values()))
    for is_training in (True, False):
        module.train(is_training)
        with tracer:
            outputs = run()
        tracer.fix(outputs)
    if unused := [name for name, parameter in trained.items() if id(parameter) not in tracer.seen]:
        raise ConfigError(
            f"found no use of parameter {unused[0]} in a forward pass; weight matching must know which units each "
            "parameter reads: give inputs that reach it, or freeze it if nothing uses it"
        )
    names = {id(tensor): name for name, tensor in tensors.items()}
    members: dict[_Axis, list[tuple[str, int]]] = {}
    for key, (_, axes) in tracer.seen.items():
        for dim, axis in enumerate(axes if key in names else ()):
            members.setdefault(axis.root, []).append((names[key], dim))
    found = []
    for root, tied in members.items():
        groups, *others = [count for count in root.groups if count > 1 and count % root.pieces] or [1]
        if root.pieces > 1 and not others and root.pieces % groups == 0:
            found.append(Units(root.pieces, tuple(tied), groups))
    return found
