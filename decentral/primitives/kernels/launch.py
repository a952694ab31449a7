"""Import of triton, and launch of its kernels. `binaries.py` compiles them."""

import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
import triton
import triton.language as tl

from decentral.primitives.kernels.binaries import OPTIONS, build_signature, load_binary, request_binary, select_device

__all__ = [
    "IS_INTERPRETED",
    "TILE",
    "compile_only",
    "float64_bits",
    "kernel",
    "launch",
    "request_kernel",
    "tl",
]

IS_INTERPRETED: bool = triton.knobs.runtime.interpret
"""Whether TRITON_INTERPRET is set, so that Python runs the kernels and nothing is compiled."""
TILE = 4096
"""Numbers that one program processes."""
_compiling_for: ContextVar[torch.device | None] = ContextVar("compiling_for", default=None)


def kernel(function: Callable[..., Any]) -> Any:
    """Make a kernel or a device function of Triton. A kernel's integers have 64 bits, and its constants come last."""
    return triton.jit(function)


def launch(function: Any, programs: int, device: torch.device, *arguments: Any, **constants: Any) -> None:
    """Launch a kernel with this number of programs, on the current stream of the device.

    The call waits for the compiler if the kernel is new with these dtypes and constants. A step must not do that, so
    compile ahead with `compile_only`, or ask `request_kernel` first.
    """
    gpu = _compiling_for.get()
    if not IS_INTERPRETED:
        signature = build_signature(function, gpu or device, arguments, constants)
        binary = load_binary(function, signature)
        if gpu is None:
            with select_device(device):
                binary[programs, 1, 1](*arguments, *signature.constants)
    elif gpu is None:
        with select_device(device):
            function[(programs,)](*arguments, **constants, **OPTIONS)


def request_kernel(function: Any, device: torch.device, *arguments: Any, **constants: Any) -> bool:
    """Return whether a launch with such arguments needs no compilation. If it does, begin that in the background."""
    return IS_INTERPRETED or request_binary(function, build_signature(function, device, arguments, constants))


@contextmanager
def compile_only(gpu: torch.device) -> Iterator[None]:
    """Within the context, `launch` compiles its kernel and runs nothing, so its tensors may be meta ones.

    Args:
        gpu: the device of a tensor, which has an index.
    """
    token = _compiling_for.set(gpu)
    try:
        yield
    finally:
        _compiling_for.reset(token)


def float64_bits(weight: float) -> int:
    """Return the bits of a float64 as a signed integer, since Triton would round a float argument to float32."""
    return int.from_bytes(struct.pack("<d", weight), "little", signed=True)
