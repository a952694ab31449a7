"""The DDP baseline with torch's compression of gradients, and with fewer steps than minibatches."""

import json
from pathlib import Path

import pytest
import yaml
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import _should_compress

from decentral.config.loading import load_experiment
from decentral.config.options import method_section
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.tasks.task import Task
from decentral.runtime.ddp.ddp_communication import MIN_COMPRESSION_RATE, WARM_UP, DDPCommunication
from tests.cli.conftest import Command

NODES = 4


@pytest.fixture
def task(small: Path) -> Task:
    experiment = load_experiment(small, ["model={name: mlp, hidden: [32]}"]).experiment
    return prepare_main_method(experiment).task


def build(task: Task, **options: object) -> DDPCommunication:
    return DDPCommunication(method_section("ddp")(name="ddp", **options), task.layout, task.dtype, NODES)


def test_what_powersgd_sends_is_what_torch_decides(task: Task) -> None:
    sent = 0
    for shape in ((32, 64), (32,), (10, 32), (10,)):
        rows, columns = shape[0], shape[1] if len(shape) > 1 else 1
        chosen, whole, compressed = _should_compress(rows, columns, min(rows, columns, 2), MIN_COMPRESSION_RATE)
        sent += compressed if chosen else whole
    communication = build(task, compression="low-rank", rank=2)
    ring = 2 * (NODES - 1) / NODES
    assert communication.count_bytes(WARM_UP + 3) - communication.count_bytes(WARM_UP) == 3 * ring * 4 * sent
    assert communication.count_bytes(WARM_UP) == build(task).count_bytes(WARM_UP)


def test_half_the_bytes_and_a_quarter_of_the_steps(task: Task) -> None:
    whole = build(task).count_bytes(40)
    assert (
        build(task, compression="bf16").count_bytes(40) == build(task, compression="fp16").count_bytes(40) == whole / 2
    )
    assert build(task, every=4).count_bytes(43) == whole / 4


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("blank_curves")
def test_ddp_trains_with_each_option(small: Path, decentral: Command) -> None:
    """Accumulated over two minibatches of all samples, the gradient is that of one."""
    options = [{}, {"compression": "bf16"}, {"compression": "fp16"}, {"compression": "low-rank"}, {"every": 2}]
    file = small.parent / "ddp.yaml"
    file.write_text(
        yaml.safe_dump(
            yaml.safe_load(small.read_text())
            | {"nodes": 2, "rounds": 20, "evaluate_every": 10, "batch_size": 2000}
            | {"baselines": [{"algorithm": {"name": "ddp", **each}} for each in options]}
        )
    )
    done = decentral("speedup", file.name, "--out", "run")
    assert done.code == 0, done.err
    folders = sorted((small.parent / "run").glob("*-ddp*"))
    plain, bf16, fp16, low_rank, accumulated = (
        [json.loads(line)["test_loss"] for line in (folder / "seed-0" / "metrics.jsonl").read_text().splitlines()]
        for folder in folders
    )
    assert accumulated[2] == pytest.approx(plain[1], rel=1e-4)
    assert bf16 == pytest.approx(plain, rel=0.01)
    assert fp16 == pytest.approx(plain, rel=0.01)
    assert plain[2] < low_rank[2] < 0.7 * low_rank[0]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("blank_curves")
def test_ddp_gives_the_same_over_shared_memory_and_gloo(small: Path, decentral: Command) -> None:
    losses, transports = [], []
    for name in ("auto", "gloo"):
        changed = ["-s", "nodes=3", "-s", f"transport={name}", "-s", "baselines=[{algorithm: ddp}]"]
        done = decentral("speedup", small.name, "--out", name, "--json", *changed)
        assert done.code == 0, done.err
        methods = done.json["methods"]
        losses += [run["final_test_loss"] for method in methods for run in method["per_seed"]]
        transports += [run["transport"] for method in methods for run in method["per_seed"]]
    half = len(losses) // 2
    assert losses[:half] == pytest.approx(losses[half:], rel=1e-5)
    assert {*transports[:half]} == {"shared memory"}
    assert {*transports[half:]} == {"gloo"}
