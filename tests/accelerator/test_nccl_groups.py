"""What our groups assume of torch's NCCL backend: its options, its watchdog and its abort."""

import os
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed import HashStore

from decentral.errors import LostNeighborError
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.links import FOR_EVER_S
from decentral.runtime.transport.media import nccl
from decentral.runtime.transport.media.process_group_links import StreamGroup, close_group
from tests.accelerator.jobs import run_job
from tests.accelerator.stand_in.records import read_records, stall

pytestmark = pytest.mark.stand_in

GPU = torch.device("cuda", 0)


def test_a_group_is_made_outside_the_registry_and_connected_at_once() -> None:
    group = nccl.create_nccl_group(HashStore(), 0, 1, GPU, 7.0)
    assert len(read_records("connect")) == 1
    assert group.options._timeout == timedelta(seconds=FOR_EVER_S)
    assert (group.options.is_high_priority_stream, group.options.config.max_ctas) == (True, nccl.MAX_BLOCKS)
    assert "TORCH_NCCL_ASYNC_ERROR_HANDLING" not in os.environ
    assert not dist.is_initialized()
    group.allreduce([torch.ones(2, device=GPU)]).wait()
    close_group(group, broken=False)


def test_the_stand_in_completes_a_send_only_with_its_receive(tmp_path: Path) -> None:
    """Otherwise ranks whose groups wait for each other in a cycle would pass."""
    run_job("-m tests.accelerator.script_cases receive_late", 2, tmp_path)


def test_torchs_watchdog_leaves_an_overdue_transfer_to_us() -> None:
    """The watchdog counts from when a transfer is queued, whatever its size, and would then fail all later ones."""
    group = StreamGroup(nccl.build_backend(GPU), lambda: nccl.create_nccl_group(HashStore(), 0, 1, GPU, 0.1))
    watch = TransferWatch(RunInfo(1, 0, 0, 1, timeout_s=3.0))  # torch looks once a second
    x = torch.ones(2, device=GPU)
    group.all_reduce(x, 0.1)
    stall(True)
    try:
        group.all_reduce(x, 0.1)
        assert group.last_transfer is not None
        watch.add(group.last_transfer, "all nodes", 0, "AllReduce", x.nbytes, group.name)
        with pytest.raises(LostNeighborError, match="for all nodes in round 0"):
            watch.synchronize()
        assert group._group.get_error().name == "SUCCESS"
        assert not read_records("disconnect")
        group.close()
        assert read_records("disconnect")
    finally:
        watch.close()
        stall(False)
