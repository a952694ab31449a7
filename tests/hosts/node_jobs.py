"""Jobs whose hosts are nodes of one rank or of several."""

import json
import sys
from collections.abc import Sequence
from statistics import mean
from typing import Any

import pytest

from tests.docs.pages import ROOT, blocks
from tests.hosts.hosts import PORT, Command, Hosts
from tests.hosts.jobs import PATIENCE_S

OWN_PORT = 29417
VARIABLES = {"DECENTRAL_PORT": str(OWN_PORT)}
LOOPS = "the guide's, with FSDP2", "the Trainer's, with DDP"
SUPERVISED = ("-m", "decentral", "supervise")
COMPARED = """\
import json, sys, time
from pathlib import Path
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
import decentral

decentral.init(ranks_per_node="host")
mesh, results = decentral.node_mesh(), []


def read_sent_bytes():
    return int(next(line for line in open("/proc/self/net/dev") if "eth0" in line).split()[9])


for seed, (method, steps) in enumerate(json.loads(sys.argv[2])):
    torch.manual_seed(0)
    teacher, test = torch.randn(32, 10), torch.randn(4000, 32)
    torch.manual_seed(seed + 1)
    model = torch.nn.Sequential(torch.nn.Linear(32, 4096), torch.nn.ReLU(), torch.nn.Linear(4096, 10))
    if sys.argv[1] == "sharded":
        fully_shard(model, mesh=mesh)
    torch.manual_seed(1000 * seed + dist.get_rank())
    optimizer = torch.optim.AdamW(model.parameters(), 0.001)
    model, optimizer = decentral.wrap(model, optimizer, **method)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, steps)
    before, due = read_sent_bytes(), time.monotonic()
    for step in optimizer.steps(steps, scheduler=scheduler):
        inputs = torch.randn(32 // mesh.size(), 32)
        optimizer.zero_grad()
        cross_entropy(model(inputs), (inputs @ teacher).argmax(1)).backward()
        optimizer.step()
        time.sleep(max((due := due + 0.1) - time.monotonic(), 0))
    sent, statistics = read_sent_bytes() - before, decentral.stats(optimizer)
    state = sum(getattr(each, "nbytes", 0) for each in decentral.state_dict(optimizer)["algorithm"].values())
    decentral.unwrap(model)
    loss = cross_entropy(model(test), (test @ teacher).argmax(1)).item()
    results.append({"loss": loss, "sent": sent, "state": state, **statistics})
if decentral.local_rank() == 0:
    Path(sys.argv[1]).write_text(json.dumps(results))
decentral.shutdown()
"""
STREAMING = {"algorithm": {"name": "streaming", "outer_momentum": "auto", "budget": 1.0}, "topology": "auto"}
"""All hosts share two cores, and the line is to be the limit."""
TRAINER = """\
import sys
from pydoc_data.topics import topics
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments
import decentral
from decentral.integrations.transformers import wrap_trainer

name, steps = sys.argv[1], int(sys.argv[2])
text = " ".join(" ".join(topics.values()).split())
tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(text, verbose=False).input_ids)
samples = tokens[: len(tokens) // 64 * 64].view(-1, 64).unique(dim=0)
samples = samples[torch.randperm(len(samples), generator=torch.manual_seed(0))]
data = [{"input_ids": row, "labels": row} for row in samples]
arguments = TrainingArguments(
    "out", max_steps=steps, per_device_train_batch_size=2, learning_rate=5e-5,
    lr_scheduler_type="constant", save_steps=steps, save_on_each_node=True, use_cpu=True, report_to=[],
)
model = AutoModelForCausalLM.from_pretrained(name)
trainer = Trainer(model, arguments, train_dataset=data[16:])
wrap_trainer(trainer, ranks_per_node="host", algorithm="streaming", topology="auto")
trainer.train(resume_from_checkpoint=len(sys.argv) > 3 or None)
with torch.no_grad():
    loss = model.eval()(samples[:16], labels=samples[:16]).loss
trainer.save_model("tuned")
print(f"held-out loss {loss:.3f} after {decentral.stats(trainer.model)['steps']} steps")
"""


def start_torchrun(hosts: Hosts, ranks: Sequence[int], *words: object) -> list[Command]:
    """Start so many ranks on each of the first hosts."""
    first = "--master-addr", hosts.get_address(0), "--master-port", PORT
    torchrun = sys.executable, "-m", "torch.distributed.run", "--nnodes", len(ranks), *first
    return [
        hosts.start(host, [*map(str, (*torchrun, "--nproc-per-node", count, "--node-rank", host, *words))], VARIABLES)
        for host, count in enumerate(ranks)
    ]


def finish(hosts: Hosts, commands: Sequence[Command]) -> None:
    """Let a job hurry to its end. torchrun itself prints a traceback if the first host's has ended a moment before."""
    hosts.write("hurry", "")
    for command in commands:
        assert command.wait(PATIENCE_S) == 0, command.output


def train_each_kind_of_node(
    hosts: Hosts, runs: Sequence[tuple[dict[str, Any], int]]
) -> dict[str, dict[str, list[float]]]:
    """Return the figures of some runs, by the kind of node and the figure's name.

    Args:
        runs: arguments of `wrap` and the number of steps; each run has another seed.
    """
    hosts.write("train.py", COMPARED)
    found = {}
    for kind, ranks in (("alone", 1), ("replicated", 2), ("sharded", 2)):
        finish(hosts, start_torchrun(hosts, [ranks] * hosts.count, "train.py", kind, json.dumps(runs)))
        results = json.loads((hosts.get_disk(1) / kind).read_text())
        found[kind] = {key: [result.get(key) for result in results] for key in results[0]}
    return found


def compute_held_out_loss(folder: object, name: str) -> float:
    """Return the loss of a saved model on the samples that the scripts hold out."""
    from pydoc_data.topics import topics

    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    text = " ".join(" ".join(topics.values()).split())
    tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(text, verbose=False).input_ids)
    samples = tokens[: len(tokens) // 64 * 64].view(-1, 64).unique(dim=0)
    held_out = samples[torch.randperm(len(samples), generator=torch.manual_seed(0))][:16]
    with torch.no_grad():
        return float(AutoModelForCausalLM.from_pretrained(folder)(held_out, labels=held_out).loss)


def fine_tune_and_resume(hosts: Hosts, loop: str, model: str) -> list[float]:
    """Assert that the model in a folder learns; return its held-out loss at first, after 8 steps, and after 8 more."""
    losses, is_own = [compute_held_out_loss(model, model)], "guide" in loop
    guide = next(
        text for text in blocks(ROOT / "docs" / "guides" / "fault-tolerance.md", "python") if "# large.py" in text
    )
    guide = guide.replace("    optimizer.step()\n", '    optimizer.step()\n    print(f"took step {step}")\n')
    hosts.write("large.py", guide if is_own else TRAINER)
    taken = [0, 0]  # each host's steps since the first start
    for steps, resumes in ((8, ()), (16, () if is_own else ("resume",))):
        commands = start_torchrun(hosts, [2, 2], *SUPERVISED * is_own, "large.py", model, steps, *resumes)
        for host, command in enumerate(commands):
            assert command.wait(3 * PATIENCE_S) == 0, command.output
            assert "all nodes start from the averaged model" not in command.output
            if is_own:  # a job that trained all steps anew would end as well
                assert steps - 8 <= int(command.wait_for(r"took step (\d+)")[1]) <= steps - 6
                taken[host] += command.output.count("took step") // 2  # both ranks of a host print it
            if is_own and host:  # the guide saves once
                continue
            loss, own_steps = command.wait_for(r"held-out loss (\S+) after (\d+) steps").groups()
            if is_own:
                assert int(own_steps) == taken[host]
            else:
                taken[host] = int(own_steps)
            saved = compute_held_out_loss(hosts.get_disk(host) / "tuned", model)
            assert saved == pytest.approx(float(loss), abs=2e-3)
        assert abs(mean(taken) - steps) <= 2  # a faster host takes more of the job's steps
        losses.append(saved)
    assert losses[0] - 0.05 > losses[1] > losses[2]
    return losses
