"""The ways of training on machines that fail, which `spot_training.py` compares. Each yields a rank's work by step."""

import os
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

import decentral

LIGHTHOUSE_PORT = 29510
SAVE_EVERY = 10
"""Steps between two saved models of each job, and between two checkpoints of the one that restarts."""


class Work(NamedTuple):
    """A rank's part of a step."""

    step: int
    numbers: Iterable[int]  # of its microbatches
    share: float  # by which a microbatch's loss is multiplied
    model: nn.Module
    optimizer: Any


Method = Callable[[nn.Module, Optimizer, Any], Iterator[Work]]


def _list_own(options: Any) -> tuple[range, float]:
    """Return the microbatches of a rank among all hosts, and the share that makes the ranks' mean the batch's."""
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    return range(rank, options.microbatches, size), size / options.microbatches


def _accumulate(model: Any, options: Any) -> tuple[Iterator[int], float]:
    """Return what `_list_own` does, for a DDP that is to average only after the last microbatch."""
    numbers, share = _list_own(options)

    def iterate() -> Iterator[int]:
        for number in numbers:
            with nullcontext() if number == numbers[-1] else model.no_sync():
                yield number

    return iterate(), share


def _size_buckets(model: nn.Module, options: Any) -> float:
    """Return the MiB of a bucket, which are the same for all methods."""
    return min(sum(weight.nbytes for weight in model.parameters()) / 2**20 / options.buckets, 25)


def train_by_wrap(model: nn.Module, inner: Optimizer, options: Any) -> Iterator[Work]:
    """`tree-allreduce` with `survive` or without, or `streaming` with it."""
    decentral.init({"survive": options.method != "trees", "patience_s": options.patience_s})
    algorithm = {"name": "tree-allreduce", "bits": options.bits, "bucket_mb": _size_buckets(model, options)}
    is_streaming = options.method == "streaming"
    arguments = (
        {"algorithm": "streaming", "topology": "auto"}
        if is_streaming
        else {"algorithm": algorithm, "topology": "complete"}
    )
    model, optimizer = decentral.wrap(model, inner, **arguments)
    for step in optimizer.steps(options.steps):
        own = (
            _list_own(options)
            if is_streaming
            else (optimizer.microbatches(options.microbatches), 1 / options.microbatches)
        )
        yield Work(step, *own, model, optimizer)


def train_by_ddp(module: nn.Module, optimizer: Optimizer, options: Any) -> Iterator[Work]:
    """DDP, with the hook below 32 bits, which `decentral supervise` restarts from its checkpoints."""
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(module, bucket_cap_mb=_size_buckets(module, options))
    parts: list[Any] = [module, optimizer]
    if options.bits != 32:
        parts.append(decentral.TreeState(bits=options.bits))
        model.register_comm_hook(parts[-1], decentral.tree_hook)
    checkpoint, start = Path(f"checkpoint-{dist.get_rank()}.pt"), 0
    if checkpoint.exists():
        start, *states = torch.load(checkpoint)
        for part, state in zip(parts, states, strict=True):
            part.load_state_dict(state)
    for step in range(start, options.steps):
        yield Work(step, *_accumulate(model, options), model, optimizer)
        if (step + 1) % SAVE_EVERY == 0:
            torch.save([step + 1, *(part.state_dict() for part in parts)], checkpoint)
    dist.barrier()


def train_by_torchft(module: nn.Module, inner: Optimizer, options: Any) -> Iterator[Work]:
    """torchft's fault-tolerant DDP in 32 or 16 bits; its 8 bits need a GPU. Host 0 has its server."""
    import torchft
    from torchft.coordination import LighthouseServer

    rank, first_host = int(os.environ["RANK"]), os.environ["MASTER_ADDR"]
    with socket.socket(type=socket.SOCK_DGRAM) as probe:  # the lab has no names for its hosts
        probe.connect((first_host, 9))
        address = probe.getsockname()[0]
    socket.gethostname = lambda: address
    server = LighthouseServer(f"[::]:{LIGHTHOUSE_PORT}", 3, 5000, 10, 1000) if rank == 0 else None
    store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)

    def load(state: dict[str, Any]) -> None:
        module.load_state_dict(state["model"])
        inner.load_state_dict(state["optimizer"])

    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timeout=timedelta(seconds=5)),  # a survivor may wait so long; by default a minute
        load,
        lambda: {"model": module.state_dict(), "optimizer": inner.state_dict()},
        min_replica_size=2,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{first_host}:{LIGHTHOUSE_PORT}",
        replica_id=str(rank),
        hostname=address,
        init_sync=False,
    )

    class HalfDDP(torchft.DistributedDataParallel):
        @staticmethod
        def _comm_hook(state: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
            half = bucket.buffer().bfloat16()
            state.allreduce(half).wait()  # as in torchft's own hook
            done = torch.futures.Future()
            done.set_result(bucket.buffer().copy_(half))
            return done

    kind = HalfDDP if options.bits == 16 else torchft.DistributedDataParallel
    model = kind(manager, module, bucket_cap_mb=_size_buckets(module, options))
    optimizer = torchft.Optimizer(manager, inner)
    while manager.current_step() < options.steps:
        yield Work(manager.current_step(), *_accumulate(model, options), model, optimizer)
    manager.shutdown()
    if server is not None:
        server.shutdown()


METHODS: dict[str, Method] = {
    **dict.fromkeys(("surviving-trees", "trees", "streaming"), train_by_wrap),
    "restart": train_by_ddp,
    "torchft": train_by_torchft,
}
