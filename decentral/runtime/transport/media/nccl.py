"""NCCL, for links between GPUs that no two ranks share.

Not every build of torch has NCCL, so nothing of it is imported before a function here is called.
"""

from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.transport.gpu.devices import gpu_uuid
from decentral.runtime.transport.gpu.streams import CommStream
from decentral.runtime.transport.links import FOR_EVER_S
from decentral.runtime.transport.media.process_group_links import Backend

NAME = "NCCL"
MAX_BLOCKS = 8
"""The most thread blocks of one transfer. They take the GPU's processors from the computation, even while they wait."""


def is_available(device: torch.device) -> bool:
    """Return True if torch has NCCL and this process computes on a GPU."""
    return device.type == "cuda" and dist.is_nccl_available()


def build_backend(device: torch.device) -> Backend:
    """Return the backend for process group links on this process's GPU."""

    def make(store: Store, rank: int, size: int, connect_s: float) -> Any:
        return create_nccl_group(store, rank, size, device, connect_s)

    return Backend(NAME, make, CommStream(device), gpu_uuid(device))


def create_nccl_group(store: Store, rank: int, size: int, device: torch.device, connect_s: float) -> Any:
    """Create an NCCL process group outside torch's global registry, and its communicator."""
    backend = dist.ProcessGroupNCCL
    options = backend.Options(is_high_priority_stream=True)
    options._timeout = timedelta(seconds=connect_s)
    options.config.max_ctas = MAX_BLOCKS
    # From torch 2.16 on the constructor connects, and guesses the GPU unless it is told.
    placement: dict[str, Any] = {"device_id": device} if backend is getattr(dist, "ProcessGroupNCCL2", None) else {}
    # Else torch's watchdog ends the process by SIGABRT after an error, and the message is lost.
    with use_environment({"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0"}):  # read when the group is created
        group = backend(store, rank, size, options, **placement)
    group.eager_connect_single_device(device)
    # torch counts from when an operation is queued, and then fails all later ones. `TransferWatch` keeps the deadlines.
    group.options._timeout = timedelta(seconds=FOR_EVER_S)
    return group
