"""Experiments with nodes of two ranks. Their oracle is the simulator, whose nodes have no ranks."""

import json
import os
import shutil
import signal
import sys
import warnings
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import yaml
from torch import Tensor

import decentral
from decentral.config import Transport
from decentral.config.registry import METHODS
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.resume import ResumePoint
from decentral.experiment.comparison.compare import Recording
from decentral.experiment.main_method import follow_main_method, run_main_method
from decentral.experiment.results.run_folder import create_run_folder
from decentral.experiment.setup.preparation import check_transport_support
from decentral.integrations.loop.job import get_session
from tests.hosts.jobs import wait_until
from tests.integrations.ranks import run_python
from tests.laws.methods import build_settings, prepare_run
from tests.nodes.job import NODES, RANKS, flatten, run_cases
from tests.nodes.test_replicas import find_reason_to_differ
from tests.wrapping.test_supervised_script import PATIENCE_S, run
from tests.wrapping.test_supervised_script import start as start_command

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]
TWO_BY_TWO = {
    "nodes": NODES,
    "ranks_per_node": RANKS,
    "batch_size": 15,
    "evaluate_every": 6,
    "checkpoint": {"every": 6},
}
REFUSALS = "needs whole parameters", "must compute together", "needs nodes of one rank", "ddp averages over all ranks"
DECENTRAL = sys.executable, "-m", "decentral"
TORCHRUN = sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 4, "-m", "decentral"


def train(settings: dict[str, Any], folder: Path, origin: ResumePoint | None = None) -> None:
    """Do what each rank of `decentral train` does, in the job that is running."""
    world, experiment = get_session().world, decentral.load(settings).experiment
    world = replace(world, store=world.open_store(str(folder)))
    if world.speaks_for_job and origin is None:
        create_run_folder(folder, experiment.name)
    dist.barrier()
    if world.ranks.is_first:
        run_main_method(world, experiment, Recording(folder, "", lambda *_: None, writes=world.rank == 0), origin)
    else:
        follow_main_method(world, experiment, folder)
    dist.barrier()


def read_models(folder: Path) -> Tensor:
    return torch.stack([flatten(decentral.RunResult(folder).model(node)) for node in range(NODES)])


def find_refusal(name: str) -> str:
    try:
        check_transport_support(prepare_run(build_settings(name, ranks_per_node=RANKS)), Transport())
    except ConfigError as error:
        return str(error)
    return ""


def check_methods(names: Iterable[str], **more: Any) -> int:
    """Assert that each method is refused, or learns and resumes; return how many have the simulator's numbers."""
    warnings.simplefilter("ignore")
    compared = 0
    for name in names:
        if refusal := find_refusal(name):
            assert any(reason in refusal for reason in REFUSALS), (name, refusal)
            continue
        prepared = prepare_run(settings := build_settings(name, **TWO_BY_TWO, **more))
        folder, again = Path(name), Path(f"{name}-resumed")
        train(settings, folder)
        if dist.get_rank() == 0:
            shutil.copytree(folder, again)
        train(settings, again, ResumePoint(again, None if prepared.is_asynchronous else "round-6"))
        if dist.get_rank() != 0:
            continue
        first, *_, last = decentral.RunResult(again).curves["test_loss"]
        assert last < first, name
        assert prepared.is_asynchronous or torch.equal(read_models(again), read_models(folder)), name
        if not find_reason_to_differ(prepared.algorithm):
            decentral.simulate(settings, out=f"{name}-simulated")
            expected = read_models(Path(f"{name}-simulated"))
            torch.testing.assert_close(read_models(folder), expected, rtol=0, atol=1e-5, msg=name)
            compared += 1
    return compared


def trains_with_every_method() -> None:
    assert check_methods(METHODS, dtype="float64") > 20 or dist.get_rank()


def trains_with_adam_and_clipping() -> None:
    names = "dsgd", "gradient-tracking", "streaming"
    assert check_methods(names, optimizer={"name": "adam", "lr": 0.01}, max_grad_norm=0.1) == 2 or dist.get_rank()


def test_an_experiment_has_the_numbers_of_the_simulator_and_resumes(tmp_path: Path) -> None:
    run_python(tmp_path, "-m", __name__, "trains_with_adam_and_clipping")


@pytest.mark.long
def test_every_method_has_them_or_is_refused(tmp_path: Path) -> None:
    run_python(tmp_path, "-m", __name__, "trains_with_every_method")


def write_experiment(folder: Path, name: str = "streaming", **settings: Any) -> None:
    slow = {"rounds": 100, "least_gradient_s": 0.1, "checkpoint": {"every": 20}, "optimizer": {"lr": 0.1}}
    slow["evaluate_every"] = 50
    (folder / "e.yaml").write_text(yaml.safe_dump(build_settings(name, **TWO_BY_TWO | slow | settings)))


def list_ranks(folder: Path) -> dict[int, int]:
    """Return the ids of the processes that train in a folder, by rank."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            variables = dict(each.split("=", 1) for each in (process / "environ").read_text().split("\0")[:-1])
            if (process / "cwd").resolve() == folder.resolve() and "DECENTRAL_STARTED_BY" in variables:
                found[int(variables["RANK"])] = int(process.name)
        except (OSError, KeyError, ValueError):
            continue
    return found


def wait_for_checkpoint(job: Any, folder: Path) -> None:
    wait_until(lambda: job.poll() is not None or any(folder.glob("run/checkpoints/*/manifest.json")))
    assert job.poll() is None, (folder / "log").read_text()


def check_end(folder: Path) -> None:
    curves = decentral.RunResult(folder / "run").curves
    assert curves["round"][-1] >= 100
    assert curves["accuracy"][-1] > 0.7
    assert sorted(path.name for path in folder.glob("run/models/node-*")) == [f"node-{n}.safetensors" for n in (0, 1)]


@pytest.mark.long
@pytest.mark.parametrize(("name", "launcher"), [("streaming", DECENTRAL), ("dsgd", TORCHRUN)], ids=["own", "torchrun"])
def test_sigterm_ends_all_ranks_with_a_checkpoint(name: str, launcher: Any, tmp_path: Path) -> None:
    write_experiment(tmp_path, name, topology="auto" if name == "streaming" else "ring")
    with start_command(tmp_path, *launcher, "train", "e.yaml", "--out", "run") as job:
        wait_for_checkpoint(job, tmp_path)
        job.terminate()
        assert job.wait(PATIENCE_S)
    log = (tmp_path / "log").read_text()
    assert log.count("--resume run") == 1, log
    assert "waited for the node's other ranks" not in log
    code, log = run(tmp_path, *DECENTRAL, "simulate", "e.yaml", "-s", "clock.gradient_s=1", "--resume", "run")
    assert code == 2, log
    code, log = run(tmp_path, *launcher, "train", "e.yaml", "--resume", "run")
    assert code == 0, log
    check_end(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "launcher", "victim", "restarts"),
    [("streaming", DECENTRAL, 3, 1), ("dsgd", TORCHRUN, 0, 1), ("streaming", DECENTRAL, 1, 0)],
    ids=["own", "torchrun", "join"],
)
def test_a_node_that_loses_a_rank_returns(name: str, launcher: Any, victim: int, restarts: int, tmp_path: Path) -> None:
    pace = {"least_gradient_s": 0.4, "checkpoint": {"every": 10}}
    write_experiment(tmp_path, name, **pace, transport={"survive": True, "restarts": restarts})
    with start_command(tmp_path, *launcher, "train", "e.yaml", "--out", "run") as job:
        wait_for_checkpoint(job, tmp_path)
        os.kill(list_ranks(tmp_path)[victim], signal.SIGKILL)
        if not restarts:
            wait_until(lambda: "brings it back" in (tmp_path / "log").read_text() and len(list_ranks(tmp_path)) == 2)
            (other := tmp_path / "other").mkdir()
            code, told = run(other, *DECENTRAL, "join", tmp_path / "run")
            assert code == 0, told
        assert job.wait(PATIENCE_S) == 0, (tmp_path / "log").read_text()
    log = (tmp_path / "log").read_text() + ("" if restarts else told)
    assert log.count(f"node {victim // 2} is back") == 1, log
    assert "Traceback" not in log
    check_end(tmp_path)


@pytest.mark.long
def test_sigterm_to_one_node_lets_the_other_go_on(tmp_path: Path) -> None:
    write_experiment(tmp_path, rounds=70, transport={"survive": True, "timeout_s": 600})
    with start_command(tmp_path, *DECENTRAL, "train", "e.yaml", "--out", "run") as job:
        wait_for_checkpoint(job, tmp_path)
        processes = list_ranks(tmp_path)
        for rank in (2, 3):
            os.kill(processes[rank], signal.SIGTERM)
        assert job.wait(PATIENCE_S) == 0, (tmp_path / "log").read_text()
    assert decentral.RunResult(tmp_path / "run").curves["round"][-1] >= 70


@pytest.mark.filterwarnings("ignore:streaming (steps|is asynchronous)")
def test_explain_and_launch_count_nodes_and_ranks(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from decentral.cli.explain import explain
    from decentral.cli.launch import launch

    write_experiment(tmp_path, ranks_per_node=1)
    file, documents = tmp_path / "e.yaml", []
    for ranks in (1, 8):
        explain(file, [f"ranks_per_node={ranks}"], "100mbit", None, "1s", 1e9, json=True)
        documents.append(json.loads(capsys.readouterr().out))
    alone, divided = (each["passes"]["methods"][0] for each in documents)
    assert alone["limit"] == divided["limit"] == "link"
    for key in ("pass_steps", "main_memory_bytes"):
        assert divided[key] == pytest.approx(alone[key], rel=0.1)
    assert "--nnodes 2 --nproc-per-node 8" in documents[1]["launch"][1]
    for options in ({"ranks_per_node": "host", "ranks_per_host": 8}, {"ranks_per_node": "8"}):
        launch(file, "torchrun", dry_run=True, **options)
        script = capsys.readouterr().out
        assert "16 ranks, 8 per node of the graph, 8 per host on 2 hosts" in script
        assert "--nnodes 2 --nproc-per-node 8" in script
    with pytest.raises(ConfigError, match="found --ranks-per-host 4 for nodes of 8 ranks; give a multiple"):
        launch(file, "torchrun", ranks_per_host=4, ranks_per_node="8", dry_run=True)


@pytest.mark.parametrize(
    ("settings", "nproc", "line"),
    [
        ({"ranks_per_node": "host"}, None, 'found "host" without a launcher; give the number'),
        ({}, 2, "--nproc 2 for nodes: 2 of 2 ranks each; use --nproc 4"),
        ({"algorithm": "ddp"}, None, "ddp averages over all ranks"),
        ({"algorithm": "mcgd"}, None, "the ranks of a node must compute together"),
    ],
)
def test_a_mistake_is_named_before_ranks_start(settings: Any, nproc: int | None, line: str, tmp_path: Path) -> None:
    from decentral.experiment.jobs.train import train_experiment

    write_experiment(tmp_path, **settings)
    with pytest.raises(ConfigError, match=line):
        train_experiment(tmp_path / "e.yaml", out=tmp_path / "run", nproc=nproc)
    assert not (tmp_path / "run").exists()


if __name__ == "__main__":
    run_cases((trains_with_every_method, trains_with_adam_and_clipping))
