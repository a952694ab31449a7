"""Lanes over the sends and receives of one of torch's process groups. They add no group and no communicator.

Over NCCL a stage is one collective, or one group of sends and receives. All ranks queue the stages of all buckets in
the same order, so none can wait for ever, and the host waits for none. Over gloo, lanes are threads. Their collectives
would have no common order, among themselves and with the script's, so they only send and receive.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from itertools import count, cycle
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from decentral.patches.gloo_groups import INSTANT, UNUSED_TAG, receive_nothing
from decentral.patches.gloo_waits import ConnectionWatch
from decentral.runtime.transport.link_errors import LinkErrors
from decentral.runtime.trees.lanes import LANES, Job, Lanes, ThreadLanes
from decentral.topology.trees.hops import Stage

_FIRST_TAG = UNUSED_TAG // 2
"""Far from the tags that a script's own messages have."""
_GROUP_TIMEOUT = 0.0
"""As the timeout of a wait in gloo, it stands for that of the group."""


def read_backend(group: Any, device: torch.device) -> str:
    """Return the name of the backend by which a process group carries a device's tensors; empty if it has none."""
    pairs = (pair.partition(":") for pair in dist.get_backend_config(group).split(","))
    return next((backend for device_type, _, backend in pairs if device_type == device.type), "")


def find_message_device(group: Any, device: torch.device) -> torch.device:
    """Return the device from which a group sends a device's tensors to single ranks: gloo sends only CPU memory."""
    return torch.device("cpu") if "gloo" in read_backend(group, device) else device


def open_group_lanes(group: Any, neighbors: Collection[int], device: torch.device, number: int) -> Lanes:
    """Return lanes to some ranks of a group, for gradients on a device.

    Args:
        number: is the same at all ranks, and differs between the lanes that a group has at once.
    """
    if "gloo" not in read_backend(group, device):
        return BatchLanes(group, device)
    with LinkErrors():  # a group may connect a pair only now; in ascending order no two ranks wait for each other
        watches = {rank: ConnectionWatch(partial(receive_nothing, group, rank)) for rank in sorted(neighbors)}
    tags = count(_FIRST_TAG + LANES * number)
    wires = [
        {rank: _GlooWire(group, rank, tag, watch) for rank, watch in watches.items()}
        for tag, _ in zip(tags, range(LANES), strict=False)
    ]

    def close_wires(is_broken: bool) -> None:
        for rank, watch in watches.items():
            if is_broken:
                with suppress(RuntimeError):  # only a timeout closes a connection of gloo
                    receive_nothing(group, rank).wait(INSTANT)
            watch.stop()

    return ThreadLanes(group.rank(), wires, close_wires, _GROUP_TIMEOUT)


def transfer_batch(group: Any, sends: Sequence[tuple[int, Tensor]], receives: Sequence[tuple[int, Tensor]]) -> None:
    """Send and receive some messages as one operation. With NCCL, only the current stream waits for them."""
    operations = [dist.P2POp(dist.irecv, message, group=group, group_peer=rank) for rank, message in receives]
    operations += [dist.P2POp(dist.isend, message, group=group, group_peer=rank) for rank, message in sends]
    for work in dist.batch_isend_irecv(operations) if operations else ():
        work.wait()


class _GlooWire:
    """The messages of one tag between this rank and another of a gloo group."""

    name = "gloo"

    def __init__(self, group: Any, rank: int, tag: int, watch: ConnectionWatch) -> None:
        self._group = group
        self._rank = rank
        self._tag = tag
        self._watch = watch

    def send_aside(self, numbers: Tensor) -> Callable[[float], None]:
        with LinkErrors():
            return partial(self._wait, self._group.send([numbers], self._rank, self._tag))

    def receive_aside(self, numbers: Tensor) -> Callable[[float], None]:
        with LinkErrors():
            return partial(self._wait, self._group.recv([numbers], self._rank, self._tag))

    def _wait(self, transfer: Any, timeout_s: float) -> None:
        with LinkErrors():
            self._watch.wait(transfer, timeout_s)


class BatchLanes(Lanes):
    """Runs jobs in the caller's thread: on a GPU each lane is a stream, and elsewhere the caller waits."""

    def __init__(self, group: Any, device: torch.device) -> None:
        backend = read_backend(group, device)
        self.name = "NCCL" if "nccl" in backend else backend
        self.device = device
        self.has_collectives = True
        self._group = group
        is_gpu = device.type == "cuda"
        self._streams = cycle([torch.cuda.Stream(device, priority=-1) for _ in range(LANES * is_gpu)])  # type: ignore[no-untyped-call]

    def submit(self, job: Job, result: Tensor) -> Future[Tensor]:
        stream = next(self._streams, None)
        done = Future[Tensor](devices=None if stream is None else [self.device])
        if stream is not None:
            stream.wait_stream(torch.cuda.current_stream(self.device))
        with torch.cuda.stream(stream):  # on which the job's memory is allocated, and so may be freed at once
            job(self._run)
            done.set_result(result)
        return done

    def _run(self, stages: Sequence[Stage[Tensor]]) -> None:
        for stage in stages:
            stage.compute()
            transfer_batch(self._group, stage.sends, stage.receives)
            if stage.maximum is not None:
                dist.all_reduce(stage.maximum, dist.ReduceOp.MAX, self._group)
            if stage.all_to_all is not None:
                sent, sent_sizes, received, received_sizes = stage.all_to_all
                dist.all_to_all_single(received, sent, received_sizes, sent_sizes, self._group)
