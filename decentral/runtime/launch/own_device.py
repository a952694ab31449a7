"""Choose the device of this process by its local rank, so that each rank of a host gets its own GPU."""

import warnings

import torch

from decentral.errors import find_stack_level
from decentral.runtime.launch.launchers.detection import detect_launcher, is_rank
from decentral.runtime.transport.gpu.devices import count_devices, resolve_device, select_device

LOCAL_RANK_REMEDY = "set LOCAL_RANK in each process to its index on its host, starting at 0"


def find_local_rank() -> int | None:
    """Return the number of this process among the ranks of its host; None if unknown, and 0 if it is no rank."""
    launched = detect_launcher() if is_rank() else None
    return 0 if launched is None else launched.infer_local_rank()


def warn_of_unknown_local_rank() -> None:
    """Warn if the local rank is unknown. Call this before 0 is used in its place."""
    if find_local_rank() is None:
        warnings.warn(
            "found no local rank in the launcher's variables, so it defaults to 0, and all ranks of this host would "
            f"use the same GPU; {LOCAL_RANK_REMEDY}",
            stacklevel=find_stack_level(),
        )


def select_own_device(device: str) -> torch.device:
    """Make this rank's device the current one, and return it. Warn if the choice depends on an unknown local rank."""
    chosen = resolve_own_device(device)
    if resolve_device(device, 0) != resolve_device(device, 1):
        warn_of_unknown_local_rank()
    select_device(chosen)
    return chosen


def resolve_own_device(device: str) -> torch.device:
    """Return the device that a setting such as `cuda` means for this process.

    The choice uses the local rank from the launcher. If the launcher's variables are incomplete, no local rank is used.
    """
    return resolve_device(device, find_local_rank())


def describe_shared_gpu(device: str, local_size: int | None) -> str | None:
    """Return a warning if an experiment's `device` puts all ranks of this host on one of several GPUs, else None.

    Args:
        local_size: number of ranks on this host; None if unknown.
    """
    kind, _, number = device.partition(":")
    if not number or (local_size or 1) == 1 or count_devices(kind) == 1:
        return None
    return (
        f"device: {device} puts all {local_size} ranks of this host on one GPU; device: {kind} gives each rank its own"
    )
