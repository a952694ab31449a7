"""Chooses how a primitive runs: by its loop in CPU memory, by its kernel on a GPU, or else by its definition."""

import warnings
from collections.abc import Callable
from functools import cache, cached_property, update_wrapper
from importlib import import_module
from textwrap import shorten
from typing import Any, Generic, ParamSpec, TypeVar

import torch
from torch import Tensor

from decentral.errors import Notice, find_stack_level

P = ParamSpec("P")
R = TypeVar("R")

PRIMITIVES: list["Primitive[..., Any]"] = []
"""The primitives of all modules that have been imported."""


class Primitive(Generic[P, R]):
    """A function in torch with faster versions. Its first argument is a tensor, whose device chooses among them.

    A faster version has the definition's name and arguments, and is imported when it is first needed. It returns
    `NotImplemented` for arguments that it does not cover, and the definition then runs.
    """

    def __init__(self, definition: Callable[P, R], has_loop: bool, has_kernel: bool) -> None:
        self.definition = definition
        self.has_loop = has_loop
        self.has_kernel = has_kernel
        update_wrapper(self, definition)

    @cached_property
    def loop(self) -> Callable[P, R]:
        """The version for CPU memory."""
        return self._import_from("loops")

    @cached_property
    def kernel(self) -> Callable[P, R]:
        """The version for a GPU."""
        return self._import_from("kernels")

    def __call__(self, *arguments: P.args, **options: P.kwargs) -> R:
        like: Any = arguments[0]
        result: Any = NotImplemented
        if self.has_kernel and runs_on_kernels(like):
            result = self.kernel(*arguments, **options)
        elif self.has_loop and like.is_cpu:
            result = self.loop(*arguments, **options)
        if result is NotImplemented:
            return self.definition(*arguments, **options)
        return result  # type: ignore[no-any-return]

    def _import_from(self, folder: str) -> Callable[P, R]:
        package, _, name = self.definition.__module__.rpartition(".")
        version: Callable[P, R] = getattr(import_module(f"{package}.{folder}.{name}"), self.definition.__name__)
        return version


def primitive(*, loop: bool = False, kernel: bool = False) -> Callable[[Callable[P, R]], Primitive[P, R]]:
    """Make a function the definition of a primitive, and say which faster versions it has."""

    def declare(definition: Callable[P, R]) -> Primitive[P, R]:
        declared = Primitive(definition, loop, kernel)
        PRIMITIVES.append(declared)
        return declared

    return declare


def runs_on_kernels(x: Tensor) -> bool:
    """True if Triton's kernels process this vector, rather than loops or operations of torch."""
    return x.is_cuda and can_run_kernels(x.device)


def prepare_kernels(x: Tensor) -> None:
    """Try Triton on the GPU of a vector, if it is on one. Call it before the first step, which would otherwise wait."""
    runs_on_kernels(x)


@cache
def can_run_kernels(gpu: torch.device) -> bool:
    """Return whether Triton works on a GPU. If it does not, notify the user once."""
    obstacle = find_triton_obstacle(gpu)
    if obstacle is not None:
        warnings.warn(obstacle, Notice, stacklevel=find_stack_level())
    return obstacle is None


def find_triton_obstacle(gpu: torch.device) -> str | None:
    """Compile and launch the kernels that no option changes; return a line for the user if that fails, or None.

    torch's CUDA wheels bring Triton, but not the compiler that it calls.
    """
    try:
        import_module(f"{__package__}.kernels.trial").launch_fixed_kernels(gpu)
    except Exception as error:  # noqa: BLE001  each missing tool, header or library has an error of another class
        cause = shorten(f"{type(error).__name__}: {error}", 120)
        return (
            f"Triton's kernels cannot run on {gpu} ({cause}), so a slower fallback is used; install triton, a C "
            "compiler and Python's headers"
        )
    return None
