"""Each primitive's loop and kernel give the bits of its definition. Without a GPU, kernels are interpreted."""

from collections.abc import Iterator
from copy import deepcopy
from importlib import import_module
from importlib.util import find_spec
from pkgutil import iter_modules
from typing import Any

import pytest
import torch
from torch import Tensor

import decentral.primitives
from decentral.primitives.dispatch import PRIMITIVES, Primitive
from decentral.primitives.loops.loading import Loader
from decentral.primitives.pieces import PieceTable
from tests.primitives.cases import CASES
from tests.primitives.triton_interpreter import PLACE, use_interpreter

for module in iter_modules(decentral.primitives.__path__, "decentral.primitives."):
    import_module(module.name)

NEEDS_TRITON = pytest.mark.skipif(find_spec("triton") is None, reason="triton is not installed; pip install triton")
VERSIONS = [
    *(pytest.param(each, "loop", id=f"{each.__name__}-loop") for each in PRIMITIVES if each.has_loop),
    *(
        pytest.param(each, "kernel", id=f"{each.__name__}-kernel", marks=NEEDS_TRITON)
        for each in PRIMITIVES
        if each.has_kernel
    ),
]


def list_leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, tuple | list):
        for item in value:
            yield from list_leaves(item)
    elif isinstance(value, Tensor | int | float):
        yield value


def move(arguments: tuple[Any, ...], device: str) -> tuple[Any, ...]:
    """Return the arguments on a device, where a tensor that occurs twice is still one."""
    moved = {id(leaf): leaf.to(device) for leaf in list_leaves(arguments) if isinstance(leaf, Tensor)}
    moved |= {id(table.device): torch.device(device) for table in arguments if isinstance(table, PieceTable)}
    return deepcopy(arguments, moved)


def assert_same_bits(found: Any, expected: Any, where: str) -> None:
    """A NaN may have any bits, but a zero has its sign. The memory around an argument counts too."""
    for index, (one, other) in enumerate(zip(list_leaves(found), list_leaves(expected), strict=True)):
        name = f"{where}, value {index}"
        if isinstance(one, Tensor) and one.is_cpu and one._base is not None and other._base is not None and index:
            one, other = one._base, other._base
        torch.testing.assert_close({name: one}, {name: other}, rtol=0, atol=0, equal_nan=True, check_device=False)
        if isinstance(other, Tensor) and other.is_floating_point():
            assert torch.equal(one.cpu().nan_to_num().signbit(), other.nan_to_num().signbit()), name


@pytest.mark.filterwarnings("ignore:.* encountered in:RuntimeWarning")  # numpy's, in the interpreter
@pytest.mark.parametrize(("primitive", "version"), VERSIONS)
def test_a_faster_version_gives_the_bits_of_the_definition(
    primitive: Primitive[..., Any], version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both return the same, and leave the same in all their arguments."""
    if version == "kernel":
        use_interpreter(monkeypatch)
        monkeypatch.setattr("decentral.primitives.kernels.sweep.request_kernel", lambda *_, **__: True)
    else:
        monkeypatch.setattr(Loader, "is_ready", lambda *_: True)  # so that each waits for its compiler
    compared = 0
    for index, (given, expected) in enumerate(zip(CASES[primitive](), CASES[primitive](), strict=True)):
        found = move(given, PLACE) if version == "kernel" and PLACE != "cpu" else given
        result = getattr(primitive, version)(*found)
        if result is not NotImplemented:
            assert_same_bits((result, found), (primitive.definition(*expected), expected), f"case {index}")
            compared += 1
    assert compared
