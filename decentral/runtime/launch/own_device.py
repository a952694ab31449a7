"""Choose the device of this process by its local rank, so that each rank of a host gets its own GPU."""

import os
from socket import gethostname

import torch

from decentral.runtime.launch.launchers.detection import detect_launcher, is_rank
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.devices import count_devices, resolve_device, select_device

_VISIBLE_DEVICES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


def find_local_rank() -> int | None:
    """Return the number of this process among the ranks of its host; None if unknown, and 0 if it is no rank."""
    launched = detect_launcher() if is_rank() else None
    return 0 if launched is None else launched.infer_local_rank()


def settle_local_rank(job: World) -> None:
    """Set `LOCAL_RANK` if the launcher gives none. All ranks call this once they have joined the job.

    It counts the lower ranks that run on the same host and see the same GPUs. A rank that fills an empty slot has
    missed that count.
    """
    if job.returns and job.rank not in job.starting_nodes:
        return
    place = [gethostname(), *(os.environ.get(name) for name in _VISIBLE_DEVICES)]
    if find_local_rank() is None:
        places = job.meet("local ranks", place)
        os.environ["LOCAL_RANK"] = str(sum(rank < job.rank and other == place for rank, other in places.items()))
    elif not job.returns:
        job.arrive("local ranks", place)


def select_own_device(device: str) -> torch.device:
    """Make this rank's device the current one, and return it."""
    chosen = resolve_own_device(device)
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
