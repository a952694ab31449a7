"""Choose the device of this process by its local rank, so that each rank of a host gets its own GPU."""

import torch

from decentral.runtime.launch.launchers.detection import detect_launcher, is_rank
from decentral.runtime.transport.gpu.devices import count_devices, resolve_device


def resolve_own_device(device: str) -> torch.device:
    """Return the device that a setting such as `cuda` means for this process.

    The choice uses the local rank from the launcher. If the launcher's variables are incomplete, no local rank is used.
    """
    launched = detect_launcher() if is_rank() else None
    return resolve_device(device, launched.local_rank if launched else None)


def describe_shared_gpu(device: str, local_size: int | None) -> str | None:
    """Return a warning if an experiment's `device` puts all ranks of this host on one of several GPUs, else None.

    Args:
        local_size: number of ranks on this host; None if unknown.
    """
    kind, _, number = device.partition(":")
    if not number or (local_size or 1) == 1 or count_devices(kind) == 1:
        return None
    return f"device: {device} puts all {local_size} ranks of this host on one GPU; device: {kind} gives each its own"
