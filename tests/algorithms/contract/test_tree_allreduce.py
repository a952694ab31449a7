"""`tree-allreduce` in experiments: against all-reduce SGD, against real ranks, and in virtual time."""

import re
from itertools import combinations
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from scipy.optimize import linprog
from torch import nn

import decentral
from decentral.compression.trees.bit_choice import CANDIDATES
from decentral.errors import ConfigError
from decentral.experiment.api.results import RunResult
from decentral.experiment.api.settings import load
from decentral.experiment.prediction.plan import bytes_per_round
from decentral.experiment.preparation.prepared_run import prepare_main_method

EXPERIMENT = {
    "nodes": 4,
    "rounds": 6,
    "evaluate_every": 6,
    "data": "digits",
    "model": "mlp",
    "topology": "ring",
    "diagnostics": [],
    "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9},
    "algorithm": "tree-allreduce",
}
PATH = {"name": "edges", "edges": [[2, 0], [0, 3], [3, 1]]}


def build_dropping_model() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 70), nn.Dropout(0.2), nn.ReLU(), nn.Linear(70, 10))


class TriangularLayer(nn.Linear):
    def __init__(self) -> None:
        super().__init__(64, 10)
        self.weight.data.triu_()

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return nn.functional.linear(inputs.flatten(1), self.weight.triu(), self.bias)


def simulate(out: Path, **settings: Any) -> RunResult:
    return decentral.simulate(EXPERIMENT | settings, out=out)


def read_weights(run: RunResult, node: int = 0) -> torch.Tensor:
    return nn.utils.parameters_to_vector(run.model(node).parameters()).detach()


def trees(bits: float | str, **options: Any) -> dict[str, Any]:
    return {"name": "tree-allreduce", "bits": bits, **options}


@pytest.mark.parametrize(("topology", "every"), [("complete", 1), ("ring", 2), (PATH, 1)])
def test_in_32_bits_it_is_all_reduce_sgd(topology: Any, every: int, tmp_path: Path) -> None:
    expected = simulate(tmp_path / "exact", algorithm={"name": "allreduce", "every": every})
    found = simulate(tmp_path / "trees", algorithm=trees(32, every=every), topology=topology)
    torch.testing.assert_close(read_weights(found), read_weights(expected), atol=1e-6, rtol=0)


def test_more_bits_come_closer_and_all_nodes_have_one_model(tmp_path: Path) -> None:
    exact = read_weights(simulate(tmp_path / "exact", algorithm="allreduce"))
    distances = []
    for bits in (1, 2, 4, 8):
        run = simulate(tmp_path / str(bits), algorithm=trees(bits))
        assert torch.equal(read_weights(run, 0), read_weights(run, 2))
        distances.append(float((read_weights(run) - exact).norm()))
    assert distances == sorted(distances, reverse=True)
    assert 0 < distances[3] < distances[2] / 5


def test_max_grad_norm_clips_the_mean_as_under_ddp(tmp_path: Path) -> None:
    """Clipped one by one, the gradients of nodes with different classes would have a far shorter mean."""
    settings = {"algorithm": trees(32), "partition": "shards", "optimizer": {"name": "sgd", "lr": 1.0}, "rounds": 1}
    before, after = (read_weights(simulate(tmp_path / str(n), max_grad_norm=n, **settings)) for n in (1e-12, 0.01))
    assert float((after - before).norm()) == pytest.approx(0.01, rel=1e-3)


@pytest.mark.processes
@pytest.mark.long_except("2-ring-auto")
@pytest.mark.parametrize(
    ("bits", "topology", "transport"),
    [
        (2, "ring", "auto"),
        (4, "complete", "gloo"),
        (1, "star", "tcp"),
        (0.5, "ring", "gloo"),
        (16, "ring", "shared-memory"),
        (8, "star", "emulated"),
    ],
)
def test_real_ranks_have_the_simulators_bits_also_after_a_resume(
    bits: float, topology: str, transport: str, tmp_path: Path
) -> None:
    """Real ranks have several buckets, which DDP rebuilds. The checkpoint falls between the minibatches of a step."""
    experiment = EXPERIMENT | {
        "nodes": 3,
        "rounds": 8,
        "model": f"{__name__}:build_dropping_model",
        "topology": topology,
        "algorithm": trees(bits, every=2, bucket_mb=0.002),
        "optimizer": {"name": "adamw", "lr": 0.01},
        "max_grad_norm": 0.3,
    }
    expected = decentral.simulate(experiment, out=tmp_path / "simulated")
    decentral.simulate(experiment, rounds=3, checkpoint={"every": 3}, out=tmp_path / "real")
    links = {"emulate": "1gbit"} if transport == "emulated" else transport
    found = decentral.train(experiment, transport=links, checkpoint={"every": 7}, resume=tmp_path / "real")
    for node in range(3):
        assert torch.equal(read_weights(found, node), read_weights(expected))
    assert found.evaluations[-1].bytes_sent == expected.evaluations[-1].bytes_sent
    again = decentral.simulate(experiment, rounds=10, resume=tmp_path / "real")
    assert torch.equal(
        read_weights(again), read_weights(decentral.simulate(experiment, rounds=10, out=tmp_path / "10"))
    )


@pytest.mark.parametrize("is_real", [False, pytest.param(True, marks=[pytest.mark.processes, pytest.mark.long])])
def test_masked_weights_stay_zero(is_real: bool, tmp_path: Path) -> None:
    experiment = EXPERIMENT | {"model": f"{__name__}:TriangularLayer", "optimizer": {"name": "adamw", "lr": 0.01}}
    simulated = decentral.simulate(experiment, out=tmp_path / "simulated")
    assert not simulated.model(1).weight.tril(-1).any()
    if is_real:
        real = decentral.train(experiment, out=tmp_path / "real")
        assert torch.equal(read_weights(real), read_weights(simulated))
        assert real.evaluations[-1].bytes_sent == simulated.evaluations[-1].bytes_sent


@pytest.mark.parametrize("bits", [4, 0.5])
def test_explain_predicts_the_bytes(bits: float, tmp_path: Path) -> None:
    settings = {"algorithm": trees(bits, every=2), "topology": PATH}
    prepared = prepare_main_method(load(EXPERIMENT | settings).experiment)
    predicted = [6 * bytes_per_round(prepared, node) for node in range(4)]
    assert np.mean(predicted) == pytest.approx(
        np.mean(simulate(tmp_path / "run", **settings).evaluations[-1].bytes_sent)
    )
    assert predicted[0] == predicted[3] == 2 * predicted[1]  # the inner nodes of the path send both ways


@pytest.mark.long_except("0.05-complete", "10-ring")
@pytest.mark.parametrize("topology", ["complete", "ring"])
@pytest.mark.parametrize("ratio", [0.05, 0.4, 1, 3.5, 10, 30, 60])
def test_in_virtual_time_auto_is_about_as_fast_as_the_best_fixed_bits(
    ratio: float, topology: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    parameters = 65 * 128 + 129 * 128 + 129 * 10
    clock = {"gradient_s": 1, "latency_s": 0.001, "rate_bit_s": None, "node_rate_bit_s": 32 * parameters / ratio}
    settings = {"rounds": 1, "model": {"name": "mlp", "hidden": [128, 128]}, "topology": topology, "clock": clock}
    auto = simulate(tmp_path / "auto", algorithm=trees("auto"), **settings)
    (line,) = [line for line in capsys.readouterr().err.splitlines() if "chosen by `auto`" in line]
    chosen, measured = map(float, re.findall(r"[\d.]+", line))
    assert measured == pytest.approx(ratio, rel=0.1)
    assert (chosen == 16) == (ratio < 1)
    runs = {bits: simulate(tmp_path / f"{bits}", algorithm=trees(bits), **settings) for bits in CANDIDATES}
    assert torch.equal(read_weights(auto), read_weights(runs[chosen]))
    speeds = {bits: CANDIDATES[bits] / run.evaluations[-1].seconds for bits, run in runs.items()}
    assert speeds[chosen] > 0.97 * max(speeds.values())


@pytest.mark.long
@pytest.mark.processes
def test_real_ranks_measure_their_links_only_for_auto(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """The model takes half a second over a link, and a step computes for milliseconds."""
    settings = EXPERIMENT | {"rounds": 11, "transport": {"emulate": {"rate_bit_s": 2e5}}, "topology": "complete"}
    fixed = decentral.train(settings, out=tmp_path / "fixed")
    assert "communication ratio" not in capfd.readouterr().err
    auto = decentral.train(settings | {"algorithm": trees("auto")}, out=tmp_path / "auto")
    assert capfd.readouterr().err.count("chosen by `auto`") == 1
    assert np.mean(auto.evaluations[-1].bytes_sent) < 0.9 * np.mean(fixed.evaluations[-1].bytes_sent)
    assert torch.equal(read_weights(auto), read_weights(auto, 3))


def compute_best_rate(graph: nx.Graph) -> float:
    """Return the bits a second of the best packing of all spanning trees into the edges' rates."""
    edges = list(graph.edges)
    spanning = [tree for tree in combinations(edges, len(graph) - 1) if nx.is_forest(nx.Graph(tree))]
    uses = [[edge in tree for tree in spanning] for edge in edges]
    rates = np.array([graph.edges[edge]["rate"] for edge in edges])
    return float(-linprog(-np.ones(len(spanning)), uses, rates / rates.max()).fun * rates.max())


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(12))
def test_in_virtual_time_a_step_takes_about_the_optimum_on_the_edges_alone(seed: int, tmp_path: Path) -> None:
    """Pairs that are no edges are fast, so a method that used them would beat the optimum."""
    generator = np.random.default_rng(seed)
    graph = (
        nx.barbell_graph(3, 1) if seed % 3 == 0 else nx.connected_watts_strogatz_graph(7, 2 + seed % 3, 0.5, seed=seed)
    )
    graph = nx.relabel_nodes(graph, dict(enumerate(generator.permutation(7).tolist())))
    rates: list[list[Any]] = [[None if i == j else 1e12 for j in range(7)] for i in range(7)]
    for i, j in graph.edges:
        rates[i][j] = rates[j][i] = graph.edges[i, j]["rate"] = float(10 ** generator.uniform(4, 5.5))
    run = simulate(
        tmp_path / "run",
        nodes=7,
        rounds=1,
        model={"name": "mlp", "hidden": [256, 256]},
        topology={"name": "edges", "edges": [*map(list, graph.edges)]},
        clock={"gradient_s": 0, "latency_s": 0, "rate_bit_s": None, "rates": rates},
    )
    optimum_s = 4.25 * len(read_weights(run)) / compute_best_rate(graph)
    assert optimum_s < run.evaluations[-1].seconds < 1.25 * optimum_s


@pytest.mark.parametrize(
    ("topology", "complaint"),
    [
        ("directed_exponential", "is directed"),
        ("one_peer_exponential", "changes from round to round"),
        ({"name": "ring", "schedule": "matchings"}, "changes the edges from round to round"),
    ],
)
def test_a_directed_or_changing_graph_is_refused(topology: Any, complaint: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=complaint) as refusal:
        simulate(tmp_path / "run", topology=topology)
    assert "\n" not in str(refusal.value)
