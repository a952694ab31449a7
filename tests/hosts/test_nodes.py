"""Hosts of the lab that are nodes of two ranks each. With `-s -n0`, a test prints the times of a return."""

# ruff: noqa: T201

import json
import os
import signal
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any

import pytest

from tests.docs.test_manual import ROOT, blocks
from tests.hosts.hosts import DECENTRAL, PORT, Command, Hosts
from tests.hosts.jobs import PATIENCE_S, CreateHosts, wait_until
from tests.hosts.small_gpt2 import save_small_gpt2
from tests.runtime.multirank.surviving_script import SCRIPT, read_steps
from tests.runtime.multirank.test_speedup import ONE_NODE

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(1500)]
VARIABLES = {"DECENTRAL_SECRET": "common", "DECENTRAL_PORT": str(OWN_PORT := 29417)}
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
STREAMING = {"algorithm": {"name": "streaming", "budget": 1.0}, "topology": "auto"}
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


def test_two_ranks_send_what_one_does_and_hold_half_the_state(create_hosts: CreateHosts) -> None:
    """Bytes are compared in rounds, since the pace of streams depends on the processor."""
    found = train_each_kind_of_node(create_hosts(2), [({"algorithm": "dsgd"}, 15), *[(STREAMING, 8)] * 3])
    alone = found.pop("alone")
    for divided in found.values():
        for key in ("loss", "sent", "bytes_sent"):
            assert divided[key][0] == pytest.approx(alone[key][0], rel=0.05), key
        assert mean(divided["loss"][1:]) == pytest.approx(mean(alone["loss"][1:]), rel=0.05)
        assert median(divided["state"][1:]) == pytest.approx(median(alone["state"][1:]) / 2, rel=0.01)


def start_training(hosts: Hosts, nodes: int, **settings: Any) -> tuple[list[Command], list[str]]:
    """Return the commands of a supervised job once all its ranks train, and the words of its script."""
    hosts.write("train.py", SCRIPT)
    script = ["train.py", json.dumps({"steps": 100, "epochs": 1, "replicas": 1, "hurried_s": 0.01} | settings)]
    commands = start_torchrun(hosts, [2] * nodes, *SUPERVISED, *script)
    wait_until(lambda: all(len(read_steps(hosts.get_disk(rank // 2), rank)) > 10 for rank in range(2 * nodes)))
    return commands, script


def read_losses(hosts: Hosts) -> set[float]:
    files = (hosts.get_disk(rank // 2) / f"result-{rank}" for rank in range(2 * hosts.count))
    return {json.loads(file.read_text())["loss"] for file in files}


def test_a_sharded_node_loses_a_rank_and_returns(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3, "--rate", "2mbit")
    commands, _ = start_training(hosts, 3, width=1024)
    first = [read_steps(hosts.get_disk(1), rank)[-1] for rank in (2, 3)]
    os.kill(first[1].process, signal.SIGKILL)
    for rank, step in zip((2, 3), first, strict=True):
        wait_until(lambda: read_steps(hosts.get_disk(1), rank)[-3].process != step.process)  # noqa: B023
    back_s = next(each.time_s for each in read_steps(hosts.get_disk(1), 3) if each.process != first[1].process)
    finish(hosts, commands)
    (loss,) = read_losses(hosts)
    assert loss < 0.6
    for rank in (0, 1, 4, 5):
        steps = [each for each in read_steps(hosts.get_disk(rank // 2), rank) if first[1].time_s <= each.time_s]
        assert len({each.process for each in steps}) == 1
        assert sum(each.time_s < back_s and each.living == 1 for each in steps) > 5
        gaps = [later.time_s - earlier.time_s for earlier, later in pairwise(steps) if earlier.time_s < back_s]
        print(f"rank {rank}: steps of {median(gaps):.2f} s, the longest {max(gaps):.2f} s")
    print(f"back after {back_s - first[1].time_s:.1f} s")


def test_a_host_joins_with_all_its_ranks(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(3)
    commands, script = start_training(hosts, 2, max_nodes=3, replicas=0, topology="complete")
    address = f"{hosts.get_address(0)}:{OWN_PORT}"
    commands.append(hosts.start(2, [*DECENTRAL, "supervise", "--join", address, *script], VARIABLES))
    commands[-1].wait_for("node 2 of at most 3 joins the job")
    wait_until(lambda: all(len(read_steps(hosts.get_disk(2), rank)) > 3 for rank in (4, 5)))
    finish(hosts, commands)
    assert len(read_losses(hosts)) == 1


def test_hosts_with_unequal_numbers_of_ranks_are_refused(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    hosts.write("train.py", 'import decentral\ndecentral.init(ranks_per_node="host")')
    for command in start_torchrun(hosts, [2, 1], "train.py"):
        assert command.wait(PATIENCE_S)
        assert "found nodes of 2 ranks on host0, and of 1 on host1; all nodes need the same number" in command.output


def test_an_experiment_trains_and_resumes_on_hosts_with_disks_of_their_own(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2)
    job = {
        "nodes": 2,
        "ranks_per_node": "host",
        "rounds": 100,
        "evaluate_every": 50,
        "data": "digits",
        "model": "mlp",
        "topology": "auto",
    }
    hosts.write("job.yaml", json.dumps(job | {"algorithm": "streaming", "checkpoint": {"every": 50}}))
    train = "-m", "decentral", "train", "job.yaml"
    finish(hosts, start_torchrun(hosts, [2, 2], *train, "--out", "run"))
    finish(hosts, start_torchrun(hosts, [2, 2], *train, "--resume", "run", "-s", "rounds=200"))
    for host in range(2):
        last = json.loads((hosts.get_disk(host) / "run" / "metrics.jsonl").read_text().splitlines()[-1])
        assert (last["round"], len(last["bytes_sent"])) == (200, 2)
        assert last["accuracy"] > 0.9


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
    guide = next(text for text in blocks(ROOT / "docs" / "guides" / "clusters.md", "python") if "# large.py" in text)
    guide = guide.replace("    optimizer.step()\n", '    optimizer.step()\n    print(f"took step {step}")\n')
    hosts.write("large.py", guide if is_own else TRAINER)
    for steps, resumes in ((8, ()), (16, () if is_own else ("resume",))):
        commands = start_torchrun(hosts, [2, 2], *SUPERVISED * is_own, "large.py", model, steps, *resumes)
        taken = []
        for host, command in enumerate(commands):
            assert command.wait(3 * PATIENCE_S) == 0, command.output
            assert "all nodes start from the merged model" not in command.output
            if is_own:  # a job that trained all steps anew would end as well
                assert steps - 8 <= int(command.wait_for(r"took step (\d+)")[1]) <= steps - 6
            if is_own and host:  # the guide saves once
                continue
            loss, own_steps = command.wait_for(r"held-out loss (\S+) after (\d+) steps").groups()
            taken.append(int(own_steps))
            saved = compute_held_out_loss(hosts.get_disk(host) / "tuned", model)
            assert saved == pytest.approx(float(loss), abs=2e-3)
        assert abs(mean(taken) - steps) <= 2  # a faster host takes more of the job's steps
        losses.append(saved)
    assert losses[0] - 0.05 > losses[1] > losses[2]
    return losses


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.usefixtures("imported_trainers")
def test_a_language_model_learns_resumes_and_loads(loop: str, create_hosts: CreateHosts, tmp_path: Path) -> None:
    save_small_gpt2(tmp_path)
    fine_tune_and_resume(create_hosts(2, "--rate", "1gbit"), loop, str(tmp_path))


def test_speedup_compares_two_hosts_of_two_ranks_with_ddp_on_four(create_hosts: CreateHosts) -> None:
    hosts = create_hosts(2, "--rate", "20mbit")
    job = {"nodes": 2, "ranks_per_node": "host", "rounds": 60, "data": "digits", "model": "mlp", "target": 0.8}
    job |= {"topology": "complete", "algorithm": {"name": "dsgd", "every": 4}, "seeds": [0]}
    hosts.write("job.yaml", json.dumps(job | {"baselines": [{"algorithm": "ddp"}, ONE_NODE]}))
    finish(hosts, start_torchrun(hosts, [2, 2], "-m", "decentral", "speedup", "job.yaml", "--out", "run"))
    methods = json.loads((hosts.get_disk(0) / "run" / "comparison.json").read_text())["methods"]
    gossip, ddp, alone = (method["per_seed"][0] for method in methods)
    assert all(each["seconds_to_target"] for each in (gossip, ddp, alone))
    assert alone["bytes_to_target"] == 0 < gossip["bytes_to_target"] < ddp["bytes_to_target"]
