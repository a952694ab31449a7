"""A plain DDP script with the hook and its own checkpoints. Arguments: the rank that is killed, and at which steps."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import decentral

if __name__ == "__main__":
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    victim, *deaths = map(int, sys.argv[1:])
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.Adam(model.parameters())
    state = decentral.TreeState(bits=2)
    model.register_comm_hook(state, decentral.tree_hook)
    parts, start = (model, optimizer, state), 0
    if (checkpoint := Path(f"checkpoint-{rank}.pt")).exists():
        start, *saved = torch.load(checkpoint)
        for part, each in zip(parts, saved, strict=True):
            part.load_state_dict(each)
    for step in range(start, 20):
        if rank == victim and step in deaths and not Path(f"died-{step}").exists():
            Path(f"died-{step}").touch()
            os.kill(os.getpid(), 9)
        optimizer.zero_grad()
        model(torch.randn(8, generator=torch.Generator().manual_seed(10 * step + rank))).square().sum().backward()
        optimizer.step()
        if step % 5 == 4:
            torch.save([step + 1, *(part.state_dict() for part in parts)], checkpoint)
    Path(f"result-{rank}.txt").write_text(f"{start} {model.module.weight.tolist()}")
    dist.destroy_process_group()
