"""The loop of the manual on nodes of several ranks, as a script; it is slow until a file `hurry` appears."""

from pathlib import Path
from typing import NamedTuple

SCRIPT = """\
import json, os, sys, time
from pathlib import Path
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
import decentral

settings = json.loads(sys.argv[1])
if settings.get("has_own_group"):
    dist.init_process_group("gloo")
transport = {"survive": "DECENTRAL_SUPERVISED_SCRIPT" in os.environ, "patience_s": settings.get("patience_s", 5)}
decentral.init(transport, ranks_per_node=settings.get("ranks_per_node", "host"), max_nodes=settings.get("max_nodes"))
rank, mesh, width = dist.get_rank(), decentral.node_mesh(), settings.get("width", 64)
torch.manual_seed(0)
teacher, test = torch.randn(32, 10), torch.randn(2000, 32)
torch.manual_seed(settings.get("seed", 0) + 1)
model = torch.nn.Sequential(torch.nn.Linear(32, width), torch.nn.ReLU(), torch.nn.Linear(width, 10))
if settings.get("replicas"):
    fully_shard(model, mesh=decentral.node_mesh(replicas=settings["replicas"]))
torch.manual_seed(1000 * settings.get("seed", 0) + rank)
lr = settings.get("lr", 0.01)
optimizer = torch.optim.AdamW(model.parameters(), lr)
algorithm, topology = settings.get("algorithm", "streaming"), settings.get("topology", "auto")
model, optimizer = decentral.wrap(model, optimizer, algorithm=algorithm, topology=topology)
steps, epochs = settings.get("steps", 100), settings.get("epochs", 2)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, steps * epochs)


def assert_equal_copies():
    own = torch.cat([getattr(each, "full_tensor", each.detach)().flatten() for each in model.parameters()]).detach()
    dist.all_gather(copies := [torch.empty_like(own) for _ in range(mesh.size())], own, mesh.get_group())
    assert all(torch.equal(each, own) for each in copies)


with open(f"steps-{rank}", "a", buffering=1) as log:
    for epoch in range(epochs):
        for step in optimizer.steps(steps, scheduler=scheduler):
            inputs = torch.randn(settings.get("batch", 32) // mesh.size(), 32)
            optimizer.zero_grad()
            cross_entropy(model(inputs), (inputs @ teacher).argmax(1)).backward()
            optimizer.step()
            assert_equal_copies()
            print(os.getpid(), step, decentral.stats(optimizer)["living_neighbors"], time.monotonic(), file=log)
            step_s = settings.get("later_s", 0.2) if epoch else 0.2
            time.sleep(settings.get("hurried_s", 0.0) if Path("hurry").exists() else step_s)
with decentral.evaluate_averaged(model), torch.no_grad():
    loss = cross_entropy(model(test), (test @ teacher).argmax(1)).item()
state_bytes = sum(each.nbytes for each in decentral.state_dict(optimizer)["algorithm"].values())
decay = scheduler.get_last_lr()[0] / lr
result = {"loss": loss, "decay": decay, "state_bytes": state_bytes, **decentral.stats(optimizer)}
Path(f"result-{rank}").write_text(json.dumps(result))
decentral.shutdown()
"""


class Step(NamedTuple):
    process: int
    step: int  # of the job
    living: int  # neighbors
    time_s: float


def read_steps(folder: Path, rank: int) -> list[Step]:
    path = folder / f"steps-{rank}"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [Step(int(pid), int(step), int(living), float(time)) for pid, step, living, time in map(str.split, lines)]
