"""One rank of a job on the path 0-1-2-3 that ends in the way that its argument names. Rank 0 is the one that fails."""

import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import decentral
from tests.integrations.tree_hook_ranks import PATIENCE_S, RANKS, add_hook

LONG_MESSAGE_BYTES = 16 << 20
"""More than the buffers of a socket hold."""
KEPT: list[nn.Module] = []
"""A script's model is often a global, which lives until Python exits."""


def kill_rank(*_: object) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def raise_error(*_: object) -> None:
    raise ValueError("the script has a bug")


def die_within_a_long_message() -> None:
    """Let this rank die as soon as it has begun to send a long message."""
    send = dist.ProcessGroup.send

    def send_and_die(group: Any, tensors: list[torch.Tensor], rank: int, tag: int) -> Any:
        is_long = tensors[0].nbytes >= LONG_MESSAGE_BYTES
        time.sleep(0.5 * is_long)  # gloo begins only once the receive is posted
        work = send(group, tensors, rank, tag)
        if is_long:
            kill_rank()
        return work

    dist.ProcessGroup.send = send_and_die


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def outlive_failure(step: Callable[[], None]) -> None:
    """Take a step that fails, and stay alive until all others have failed: no exit tells them of the death."""
    try:
        step()
    except RuntimeError as error:
        Path(f"caught-{dist.get_rank()}").write_text(str(error))
    else:
        sys.exit("the step has not failed")
    wait_until(lambda: len([*Path().glob("caught-*")]) == RANKS - 1)


def main(ending: str) -> None:
    dist.init_process_group("gloo")  # its timeout of half an hour ends no wait of a test
    rank = dist.get_rank()
    layers = nn.Sequential(*(nn.Linear(40, 40) for _ in range(6)))
    inputs = torch.ones(1, 40)
    if ending == "kill within a message":  # dense gradients are cut into short messages
        layers = nn.Sequential(nn.Embedding(2000, 3000, sparse=True))
        inputs = torch.arange(2000)
    model = add_hook(layers, decentral.TreeState("path"), bucket_cap_mb=0.005)

    def step() -> None:
        model.zero_grad()
        model(inputs).sum().backward()

    step()
    step()
    dist.barrier()
    if ending in ("destroy", "exit"):
        step()
        KEPT.append(model)
        if ending == "destroy":
            dist.destroy_process_group()
        return
    if rank == 0 and ending == "kill within a message":
        die_within_a_long_message()
    elif rank == 0:
        layers[2].weight.register_hook(kill_rank if ending == "kill" else raise_error)
    if rank and ending != "raise":
        outlive_failure(step)
    else:
        step()


if __name__ == "__main__":
    main(sys.argv[1])
