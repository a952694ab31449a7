"""Selects the device on which a process computes, and hides what differs between kinds of accelerators."""

import ctypes
from contextlib import suppress

import torch
from torch import Tensor

from decentral.errors import MissingEnvironmentError

CPU = torch.device("cpu")
COMMUNICATOR_BYTES = 400_000_000
"""The approximate GPU memory of one communicator of NCCL, without its buffers for each further neighbor."""
_SELECTED_BY_AUTO = ("cuda", "xpu")
_RELAXED_CAPTURE = 2  # CU_STREAM_CAPTURE_MODE_RELAXED


def resolve_device(requested: str, local_rank: int | None = None) -> torch.device:
    """Return the device that an experiment's `device` selects in this process.

    Args:
        requested: `cpu`; a kind of accelerator, such as `cuda`, which may be numbered, as in `cuda:1`; or `auto`: a GPU
            if there is one.
        local_rank: rank of this process on its host, which picks the device, round robin, if `requested` does not.

    Raises:
        MissingEnvironmentError: no such device, or none of that number.
    """
    kind, _, index = requested.partition(":")
    if kind == "auto":
        kind = next((name for name in _SELECTED_BY_AUTO if count_devices(name)), "cpu")
    if kind == "cpu":
        return CPU
    count = count_devices(kind)
    if not count:
        raise MissingEnvironmentError(f"device: {requested}, but {_describe_absence(kind)}; use device: auto or cpu")
    number = int(index) if index else (local_rank or 0) % count
    if number >= count:
        raise MissingEnvironmentError(
            f"device: {requested}, but this machine has GPUs 0 to {count - 1}; use one of those"
        )
    return torch.device(kind, number)


def count_devices(kind: str) -> int:
    """Return how many accelerators of a kind, such as `cuda`, this process can use."""
    module = getattr(torch, kind, None)
    return int(module.device_count()) if module is not None and module.is_available() else 0


def describe_unused_accelerator(requested: str) -> str | None:
    """Return a notice if `auto` computes on the CPU though torch has an accelerator here, else None."""
    if requested != "auto" or resolve_device(requested) != CPU or not torch.accelerator.is_available():
        return None
    kind = torch.accelerator.current_accelerator()
    return f"device: auto computes on the CPU and leaves this machine's {kind} unused; set device: {kind} to use it"


def select_device(device: torch.device) -> None:
    """Make a device the current one of this process, for code that names none."""
    if device.type != "cpu":
        torch.accelerator.set_device_index(device.index)


def gpu_uuid(device: torch.device) -> str | None:
    """Return the UUID of a physical GPU, which is the same in every process that uses it; None for other devices."""
    return str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else None


def describe_device(device: torch.device) -> str:
    """Return a device's name, with the model of a GPU."""
    return f"{device} ({torch.cuda.get_device_name(device)})" if device.type == "cuda" else str(device)


def synchronize(device: torch.device) -> None:
    """Wait until an accelerator has done all its work; return at once on the CPU."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)


def seed_generators(device: torch.device, seed: int) -> None:
    """Seed torch's global generators of the CPU and of a device's kind, which are separate."""
    torch.default_generator.manual_seed(seed)
    if device.type != "cpu":
        module = torch.get_device_module(device)
        if hasattr(module, "manual_seed_all"):
            module.manual_seed_all(seed)
        else:  # mps, which has only one device
            module.manual_seed(seed)


def allocate_frame(size: int, pinned: bool) -> Tensor:
    """Return `(size,)` uint8 zeros in CPU memory; if `pinned`, a GPU copies them at the full rate of its bus."""
    return torch.zeros(size, dtype=torch.uint8, pin_memory=pinned, device="cpu")


def clear_error(device: torch.device) -> None:
    """Consume the error of a failed call to the CUDA runtime, which torch would otherwise raise at its next kernel."""
    with suppress(RuntimeError):
        torch.ones(1, device=device)


def is_capturing_graph() -> bool:
    """Return True while work on the GPU is recorded into a CUDA graph instead of being done."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]


def allow_calls_during_capture() -> None:
    """Let this thread query events while another one captures a CUDA graph, which would otherwise fail."""
    if torch.cuda.is_initialized() and torch.version.cuda is not None:  # type: ignore[no-untyped-call]
        mode = ctypes.c_int(_RELAXED_CAPTURE)
        with suppress(OSError):  # NVIDIA's driver is not installed
            ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))


def _describe_absence(kind: str) -> str:
    if kind == "cuda" and torch.version.cuda is None and torch.version.hip is None:
        return f"torch {torch.__version__} is built without CUDA"
    return "torch finds no GPU" if kind == "cuda" else f"torch {torch.__version__} finds no device {kind}"
