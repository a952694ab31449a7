"""Compiles Triton's kernels, so that one binary serves all sizes, counts and addresses.

Left to itself, Triton compiles a kernel again when an integer becomes 1, a multiple of 16 or longer than 32 bits, when
a tensor has another alignment, and on AMD's GPUs when its storage passes 2 GiB. Any of that can happen late in a job.
So a kernel is compiled here for placeholders of which Triton can assume nothing, and that binary is launched directly.
"""

import warnings
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from textwrap import shorten
from threading import Lock, Thread, main_thread
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.errors import Notice
from decentral.primitives.kernels.cache_folder import use_host_cache

OPTIONS = {"enable_fp_fusion": False}
"""No fused multiply-adds: products and sums are rounded one by one, as in CPU memory."""


class Signature(NamedTuple):
    """All that a binary depends on."""

    source: Callable[..., Any]  # the kernel's Python function
    device: torch.device
    placeholders: tuple[Any, ...]  # for the arguments that are no constants
    constants: tuple[Any, ...]  # in the order of the kernel's parameters, of which they are the last


@dataclass(frozen=True)
class _AnyTensor:
    """Takes the place of a tensor whose size and alignment are unknown."""

    dtype: torch.dtype

    def data_ptr(self) -> int:
        return self.dtype.itemsize


_ANY_INTEGER = 2**40 + 1
_binaries: dict[Signature, Any] = {}
_requested: set[Signature] = set()
_background = Lock()  # one compilation at a time leaves the other cores to the training


def build_signature(
    function: Any, device: torch.device, arguments: tuple[Any, ...], constants: Mapping[str, Any]
) -> Signature:
    """Return the signature of a launch. Its arguments are tensors, integers, floats, and tuples of these."""
    ordered = tuple(constants[name] for name in function.arg_names[len(arguments) :])
    return Signature(function.fn, device, _build_placeholder(arguments), ordered)


def _build_placeholder(argument: Any) -> Any:
    if isinstance(argument, Tensor):
        return _AnyTensor(argument.dtype)
    if isinstance(argument, tuple):
        return tuple(map(_build_placeholder, argument))
    return _ANY_INTEGER if isinstance(argument, int) else 0.5


def select_device(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context in which Triton works on this device."""
    return torch.cuda.device(device.index if device.type == "cuda" else -1)


def load_binary(function: Any, signature: Signature) -> Any:
    """Return a kernel's binary, loaded on its GPU. The first call compiles it, or reads it from the host's cache."""
    binary = _binaries.get(signature)
    if binary is None:
        use_host_cache()
        with select_device(signature.device):
            binary = function.warmup(*signature.placeholders, *signature.constants, grid=(1,), **OPTIONS)
            binary[1, 1, 1]  # builds its launcher, for which Triton may call the C compiler, and loads it
        _binaries[signature] = binary
    return binary


def request_binary(function: Any, signature: Signature) -> bool:
    """Return whether a kernel's binary is loaded. If it is not, let a background thread compile and load it."""
    if signature in _binaries:
        return True
    # The process must not exit while Triton works. So the thread is no daemon, and none starts after the main one ends.
    if signature not in _requested and main_thread().is_alive():
        _requested.add(signature)
        Thread(target=_load_in_background, args=(function, signature), name="decentral compiler", daemon=False).start()
    return False


def _load_in_background(function: Any, signature: Signature) -> None:
    with _background:
        try:
            if main_thread().is_alive():
                load_binary(function, signature)
        except Exception as error:  # noqa: BLE001  a full disk, a missing tool and the driver have different classes
            cause = shorten(f"{type(error).__name__}: {error}", 120)
            notice = f"Triton could not compile a kernel for {signature.device} ({cause}), so a slower fallback is used"
            warnings.warn(notice, Notice, stacklevel=1)
