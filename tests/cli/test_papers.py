"""The papers' experiments run from their files, here on made-up data; the small forms show the papers' effects."""

from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import yaml
from scipy.io import mmwrite

import decentral
from decentral.config.shipped import list_shipped_experiments
from decentral.experiment.report.joint_report import read_joint_report
from decentral.experiment.sweep.cells import list_cells
from tests.data.cifar_files import records

pytestmark = [pytest.mark.timeout(900), pytest.mark.filterwarnings("ignore::decentral.errors.Notice")]


@pytest.fixture
def made_up(tmp_path: Path) -> dict[str, dict[str, Any]]:
    """The settings by which each experiment finds files of the right kinds."""
    rng = np.random.default_rng(0)
    rows = (f"{rng.choice([-1, 1])} 1:{rng.normal():.2f} 7:{rng.normal():.2f}\n" for _ in range(889))
    (tmp_path / "samples").write_text("".join(rows))
    mmwrite(tmp_path / "graph.mtx", nx.to_scipy_sparse_array(nx.barabasi_albert_graph(889, 3, seed=0)))
    for name in (*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"):
        (tmp_path / f"{name}.bin").write_bytes(records(2 if name == "test_batch" else 128).tobytes())
    cifar = {"data.root": tmp_path, "batch_size": 2}
    return {
        "paper_choco": {"data.file": tmp_path / "samples"},
        "paper_tokens": {"data.file": tmp_path / "samples", "topology": tmp_path / "graph.mtx", "algorithm.visits": 20},
        "paper_momentum": cifar | {"partition.alpha": 10},
        "paper_delay": cifar | {"duration_s": 0.02},
    }


@pytest.mark.long_except("paper_choco")
@pytest.mark.parametrize("name", ["paper_choco", "paper_tokens", "paper_momentum", "paper_delay"])
def test_a_papers_file_runs(name: str, made_up: dict[str, dict[str, Any]], tmp_path: Path) -> None:
    loaded = decentral.load(name, **made_up[name])
    assert not loaded.experiment.sweep or len(list_cells(loaded)) > 2
    shorter = {"compare": []} if name == "paper_tokens" else {}
    result = decentral.speedup(loaded, simulated=True, rounds=2, seeds=[0], out=tmp_path / "run", **shorter)
    assert all(method.final_test_loss is not None for method in result.document.methods)


@pytest.mark.parametrize("name", ["paper_choco", "paper_choco_small"])
def test_choco_has_the_order_of_the_authors_program(name: str) -> None:
    """`test_authors_programs.py` shows which of the two orders is theirs."""
    methods = yaml.safe_load(list_shipped_experiments()[name].read_text())["compare"]
    assert [method["algorithm"]["order"] for method in methods] == ["adapt-while-communicate"] * 3


def sweep(name: str, result: str, key: str, folder: Path) -> Any:
    """Return a result of a small form's sweep, by value and method."""
    table = decentral.sweep(name, simulated=True, out=folder / "run").to_pandas()
    return table.pivot(index=key, columns="method", values=result)


@pytest.mark.long
@pytest.mark.processes
def test_two_cliques_train_better_than_a_ring_despite_their_smaller_gap(tmp_path: Path) -> None:
    best = sweep("paper_graphs_small", "final_objective", "optimizer.lr", tmp_path).min()
    assert best["dsgd two_cliques"] < best["dsgd ring"] < best["dsgd star"] < best["one node"]
    assert decentral.Graph("two_cliques", 32).analysis.gap < decentral.Graph("ring", 32).analysis.gap


@pytest.mark.long
def test_choco_keeps_up_with_a_twentieth_of_the_bytes(tmp_path: Path) -> None:
    runs = decentral.speedup("paper_choco_small", simulated=True, seeds=[1], out=tmp_path / "run").runs
    exact, sparse = (runs[name][0].curves for name in ("D-SGD", "CHOCO, top 1 %"))
    assert sparse["suboptimality"][-1] < 2 * exact["suboptimality"][-1] < exact["suboptimality"][0] / 50
    assert 20 * sparse["bytes_per_node"][-1] < exact["bytes_per_node"][-1]


@pytest.mark.long
@pytest.mark.processes
def test_quasi_global_momentum_gains_where_data_differ(tmp_path: Path) -> None:
    worst = sweep("paper_momentum_small", "worst_node_accuracy", "partition.alpha", tmp_path)
    gain = worst["QG-DSGDm-N"] - worst[["DSGDm-N", "DSGD"]].max(axis=1)
    assert gain[0.1] > max(0.01, gain[10])


@pytest.mark.long
def test_repulsion_brings_a_token_nearer_to_the_optimum(tmp_path: Path) -> None:
    runs = decentral.speedup("paper_tokens_small", simulated=True, out=tmp_path / "run").runs
    distances = [np.median([run.curves["distance_to_optimum"][-1] for run in seeds]) for seeds in runs.values()]
    assert distances == sorted(distances, reverse=True)


@pytest.mark.long
@pytest.mark.processes
def test_a_slow_node_holds_up_all_but_ad_psgd(tmp_path: Path) -> None:
    seconds = sweep("paper_delay_small", "seconds_to_target", "stragglers.0.slowdown", tmp_path)
    slowed = seconds.loc[100] / seconds.loc[1.01]
    assert slowed["AD-PSGD"] < 1.5
    assert min(slowed["D-PSGD"], slowed["allreduce"]) > 50


@pytest.mark.long
@pytest.mark.processes
def test_the_estimated_noise_tells_where_batches_and_delays_stop_helping(tmp_path: Path) -> None:
    settings = {"sweep.problem": [{"case": "16 features"}], "seeds": [0, 1, 2], "tune.trials": 4, "tune.seed": 7}
    swept = decentral.sweep("paper_saturation", simulated=True, tune=True, out=tmp_path / "run", **settings)
    (saturation,) = read_joint_report([swept.folder]).saturations
    assert saturation.noise == pytest.approx(16, rel=0.3)
    assert [curve.cause for curve in saturation.curves] == ["batch size", "delay"]
    assert all(16 / 3 < (curve.critical_size or 0) < 3 * 16 for curve in saturation.curves)
