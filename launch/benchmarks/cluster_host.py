"""What a host of a `Cluster` needs. It runs in the program's own environment, which may lack decentral.

A host talks to the benchmark by files on its disk: it reads `job.json` and `samples.pt`, writes its `address` and
`ready`, waits for `go`, and appends the times of its `steps`.
"""

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import nn

PORT = 29400
LIGHTHOUSE = f"10.77.0.1:{PORT + 1}"  # on the first host


@dataclass(frozen=True)
class Job:
    """What a host is told: `peers` are the addresses that the living hosts have written, none for the first host."""

    program: str
    settings: dict[str, Any]
    seed: int
    survive: bool
    host: int
    address: str
    mbit_s: float
    peers: list[str]


def read_job() -> Job:
    return Job(**json.loads(Path("job.json").read_text()))


def publish(name: str, content: bytes) -> None:
    """Write a file so that the benchmark never reads a part of it."""
    Path("new").write_bytes(content)
    Path("new").replace(name)


def wait_for_start() -> None:
    while not Path("go").exists():
        time.sleep(0.005)


def start_torchft(model: nn.Module, optimizer: Any, fragments: Sequence[nn.Module], job: Job, timeout_s: float) -> None:
    """Let the optimizer's steps run torchft's Streaming DiLoCo. A fragment travels for `overlap` of its `every` steps.

    The steps that it takes meanwhile are dropped, as by default. Keeping half of them made it learn more slowly.
    """
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    publish("address", job.address.encode())
    timeout = timedelta(seconds=timeout_s)
    store = torch.distributed.TCPStore(job.address, PORT, is_master=True, wait_for_workers=False)
    optimizer.store = store  # it lives as long as the loop
    manager = Manager(
        pg=ProcessGroupGloo(timeout),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=2,
        use_async_quorum=False,
        timeout=timeout,
        rank=0,
        world_size=1,
        store_addr=job.address,
        store_port=PORT,
        lighthouse_addr=f"http://{LIGHTHOUSE}",
        replica_id=f"host{job.host}",
        init_sync=False,
        quorum_retries=1000,  # to outlive a restart of the lighthouse
    )
    outer_lr = job.settings["outer_lr"]
    momentum = job.settings["outer_momentum"]
    turn = job.settings["every"]
    outer = [torch.optim.SGD(each.parameters(), outer_lr, momentum, nesterov=momentum > 0) for each in fragments]
    delay = min(round(job.settings["overlap"] * turn), turn - 1)
    DiLoCo(manager, [*fragments], optimizer, outer, turn * len(fragments), fragment_sync_delay=delay).__enter__()
