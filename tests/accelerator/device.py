"""Registers a second device, `npu`, whose memory is the host's, so that code for accelerators runs without one.

Torch treats it as it treats a GPU: operations refuse tensors of several devices, and values have to be copied. There is
one such device in a process, and it stays, so tests use it in processes of their own.
"""

import shutil
from pathlib import Path
from types import SimpleNamespace

import torch
from torch.utils.cpp_extension import load

NAME = "npu"
SOURCE = Path(__file__).with_name("device.cpp")


def can_build() -> bool:
    """Whether this machine has a C++ compiler and ninja."""
    return all(shutil.which(program) for program in ("g++", "ninja"))


def register(count: int = 1) -> None:
    """Build the device's library, which takes a minute the first time, and tell torch of `count` such devices."""
    torch.utils.rename_privateuse1_backend(NAME)
    load("decentral_test_device", [str(SOURCE)], is_python_module=False, extra_cflags=["-O0"])
    module = SimpleNamespace(
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        device_count=lambda: count,
        current_device=torch.accelerator.current_device_index,
        manual_seed_all=lambda _: None,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
    )
    torch._register_device_module(NAME, module)
    torch.utils.generate_methods_for_privateuse1_backend()


def reset_peak_bytes() -> int:
    """Begin a new peak of the device's memory, and return the bytes in use."""
    return int(torch.ops.decentral_test_device.reset_peak_bytes())


def read_peak_bytes() -> int:
    """Return the most bytes that were in use since then."""
    return int(torch.ops.decentral_test_device.read_peak_bytes())
