"""The cells of a sweep, the devices that they get, and the jobs that `decentral launch` makes of them."""

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.experiment.sweep.cells import list_cells
from decentral.experiment.sweep.workers import Devices, Work, run_all
from tests.cli.conftest import Command
from tests.experiment.sweep.base_file import BASE


def test_each_combination_is_a_cell_with_a_folder_of_its_own() -> None:
    sweep = {"optimizer": {"lr": [0.5, 1e-5]}, "partition": ["iid", {"name": "dirichlet", "alpha": 2}], "seed": [7]}
    cells = list_cells(decentral.load(BASE, sweep=sweep))
    found = [(cell.experiment.optimizer.lr, cell.experiment.partition.name, cell.experiment.seeds) for cell in cells]
    assert found == [(lr, name, [7]) for lr in (0.5, 1e-5) for name in ("iid", "dirichlet")]
    assert cells[1].title == "optimizer.lr=0.5, partition=dirichlet alpha=2, seed=7"
    assert len({cell.name for cell in cells}) == 4
    assert not any(cell.experiment.sweep for cell in cells)


def test_a_case_sets_several_keys_and_is_known_by_its_name() -> None:
    sizes = [{"case": "small", "nodes": 2, "optimizer.lr": 0.5}, {"case": "large", "nodes": 8}]
    cells = list_cells(decentral.load(BASE, optimizer={"lr": 0.25}, sweep={"size": sizes, "rounds": [3, 5]}))
    found = [(cell.experiment.nodes, cell.experiment.optimizer.lr, cell.experiment.rounds) for cell in cells]
    assert found == [(2, 0.5, 3), (2, 0.5, 5), (8, 0.25, 3), (8, 0.25, 5)]
    assert cells[2].title == "size=large, rounds=3"


def test_strong_scaling_keeps_the_samples_of_a_round() -> None:
    cells = list_cells(decentral.load(BASE, sweep={"scaling": ["strong", "weak"], "nodes": [1, 8]}))
    assert [cell.experiment.batch_size for cell in cells] == [24, 3, 12, 12]


@pytest.mark.parametrize(
    ("sweep", "line"),
    [
        ({}, "found nothing to vary"),
        ({"nodes": 4}, "sweep.nodes: found 4; required: a list of values"),
        ({"nodes": [2, 2]}, "found 2 twice"),
        ({"nodez": [2]}, "nodez: unknown key; did you mean 'nodes'"),
        ({"nodes": [2, 0]}, "sweep: nodes=0"),
        ({"nodes": [{"case": "a", "rounds": 2}]}, "found cases under `nodes`, which is a reserved key"),
        ({"method": [{"case": "a", "rounds": 2}]}, "found cases under `method`, which is a reserved key"),
        ({"scaling": ["strong"], "nodes": [2], "size": [{"case": "a", "batch_size": 2}]}, "and not batch_size"),
        ({"size": [{"case": "a"}, 4]}, "found 4 among cases; required: a mapping with a unique name"),
        ({"size": [{"case": "a"}, {"case": "a", "nodes": 4}]}, "among cases; required: a mapping with a unique name"),
        ({"size": [{"case": "a", "nodez": 4}]}, "nodez: unknown key; did you mean 'nodes'"),
        ({"size": [{"case": "a", "nodes": 4}], "nodes": [2]}, "found `nodes` in two lists of the sweep"),
        ({"size": [{"case": "a", "seeds": [1]}], "seed": [2]}, "found `seeds` in two lists of the sweep"),
        ({"scaling": ["strong"]}, "sweep nodes, and not batch_size"),
        ({"scaling": ["wide"], "nodes": [1]}, "required: strong or weak"),
        ({"scaling": ["strong"], "nodes": [5]}, "found 24 samples per round, which strong scaling cannot divide"),
        ({key: [*range(1, 101)] for key in ("nodes", "rounds", "seed", "threads")}, "found 100,000,000 cells"),
    ],
)
def test_a_mistake_is_refused_before_any_cell_runs(sweep: dict[str, Any], line: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=line):
        decentral.sweep(BASE, sweep=sweep, out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
@pytest.mark.parametrize(("batch_size", "seconds"), [(6, 2), ([6, 24], 8)])
def test_virtual_time_charges_a_gradient_by_its_batch(batch_size: Any, seconds: float, tmp_path: Path) -> None:
    clock = {"gradient_s": 1, "batch_size": 12, "latency_s": 0, "rate_bit_s": None}
    run = decentral.simulate(BASE, batch_size=batch_size, clock=clock, out=tmp_path / "run")
    assert run.evaluations[-1].seconds == pytest.approx(seconds)


SHOW_DEVICES = """
import json, os, time
begun = time.time()
time.sleep(0.3)
print(json.dumps([begun, time.time(), os.environ["CUDA_VISIBLE_DEVICES"].split(","), [*os.sched_getaffinity(0)]]))
"""


@pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="needs Linux")
def test_no_two_cells_have_a_device_at_once(tmp_path: Path) -> None:
    cores = sorted(os.sched_getaffinity(0))[:2]
    needs = [1, 1, 8, 1]
    command = [sys.executable, "-S", "-c", SHOW_DEVICES]
    works = [Work(command, tmp_path / str(index), count, count) for index, count in enumerate(needs)]
    assert sorted(run_all(works, Devices(cores, ["4", "6"]))) == [(index, 0) for index in range(4)]
    uses = [json.loads(work.log.read_text()) for work in works]
    assert [(len(gpus), len(own)) for *_, gpus, own in uses] == [(min(n, 2), min(n, len(cores))) for n in needs]
    for index, (begun, ended, gpus, own) in enumerate(uses):
        for other_begun, other_ended, other_gpus, others in uses[:index]:
            assert min(ended, other_ended) < max(begun, other_begun) or not {*gpus, *own} & {*other_gpus, *others}


def test_a_job_never_drops_a_comparison_without_a_word(decentral: Command, small: Path) -> None:
    launch = "launch", small.name, "--with", "slurm-srun", "--dry-run", "-s", "seeds=[0, 1, 2]"
    launch += "-s", "compare=[{algorithm: qg-dsgdm}]"
    trains = decentral(*launch)
    assert "decentral train " in trains.out
    assert trains.line.endswith("--command speedup also runs the methods in compare and seeds 1, 2")
    compares = decentral(*launch, "--command", "speedup", "-s", "transport.survive=true")
    assert (compares.code, compares.err) == (0, "")
    assert "decentral speedup " in compares.out
    assert "--signal" not in compares.out  # which would end a comparison
    assert "ignores the file's sweep" in decentral(*launch, "--command", "speedup", "--vary", "nodes=1,2").line


def test_a_sweep_becomes_an_array_whose_tasks_have_their_own_ranks(decentral: Command, small: Path) -> None:
    launch = "launch", small.name, "--dry-run", "--vary", "nodes=1,2,4"
    script = decentral(*launch, "--with", "slurm", "--ranks-per-host", "2").out
    for line in ("#SBATCH --nodes=2", "#SBATCH --array=0-2", "ranks_by_cell=(1 2 4)", "hosts_by_cell=(1 1 2)"):
        assert line in script.splitlines()
    simulated = decentral(*launch, "--with", "slurm", "--simulated").out
    assert "#SBATCH --ntasks=1\n" in simulated
    assert "\nexec decentral sweep " in simulated
    assert "needs --with slurm" in decentral(*launch, "--with", "mpirun").line
    uneven = decentral("launch", small.name, "--with", "slurm", "--vary", "nodes=3,4", "--ranks-per-host", "2")
    assert "a cell's 3 ranks cannot be spread evenly" in uneven.line
