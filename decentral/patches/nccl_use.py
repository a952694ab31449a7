"""Tells whether this process has connected a communicator of NCCL in one of torch's process groups.

torch keeps private both the list of its groups, and whether a backend has connected.

Needed by: tests/patches/test_nccl_use.py, on a GPU
Upstream: https://github.com/pytorch/pytorch/pull/192895, by which the new backend of NCCL connects when its group is
made. For a public list of groups, no report is known.
"""

from typing import Any

import torch
import torch.distributed as dist


def has_used_nccl() -> bool:
    """Return whether the NCCL of any existing group has connected."""
    groups = dist.distributed_c10d._world.pg_map if dist.is_initialized() else ()
    return any(_has_connected(group) for group in groups if "nccl" in dist.get_backend_config(group))


def _has_connected(group: Any) -> bool:
    backend = group._get_backend(torch.device("cuda"))
    # The backends of torch 2.15 and later lack this method, and connect when their group is made.
    return not hasattr(backend, "_is_initialized") or bool(backend._is_initialized())
