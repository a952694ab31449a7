"""Every method of the registry on a graph that is the network: it keeps to the edges, however they are numbered."""

from pathlib import Path

import networkx as nx
import pytest

from decentral import simulate
from decentral.algorithms import HUB_METHODS
from decentral.config.registry import class_of
from decentral.experiment.results.evaluation import Evaluation
from tests.experiment.preparation.local_settings.methods import SIMULATED, choose_settings
from tests.topology.graph_networks import build_backbone, build_barbell, shuffle_nodes

pytestmark = pytest.mark.filterwarnings("ignore")

SMALL = {"rounds": 8, "batch_size": 8, "data": "digits", "model": {"name": "mlp", "hidden": [32]}, "target": 0.99}
QUICK = ("allreduce", "tree-allreduce", "scaffold")
OPTIONS = {
    "hierarchical": {"group": 2},
    "streaming": {"outer_momentum": "auto"},  # without it, some numberings wait for one more exchange in 8 steps
}
DEPEND_ON_NUMBERS = {
    "consensus-control": "gossips until the models agree, and a node's samples go with its number",
    "epidemic": "draws its recipients at random",
    "hierarchical": "has groups of consecutive numbers",
    **{name: "walks at random" for name in SIMULATED if class_of(name).passes_tokens},
}


def run_on(network: nx.Graph, name: str, seed: int, out: Path) -> Evaluation:
    """Return the last evaluation of a method on a network whose nodes are shuffled by a seed, unless that is 0."""
    graphs = [network, nx.minimum_spanning_tree(network)]
    network, tree = (shuffle_nodes(graph, seed) for graph in graphs) if seed else graphs
    settings = choose_settings(name, **OPTIONS.get(name, {}))
    if name not in (*HUB_METHODS, "epidemic"):  # these need graphs of their own, which are then routed
        settings["topology"] = {"relay-sgd": tree, "hierarchical": "ring"}.get(name, network)
    clock = {"gradient_s": 0.002, "network": network}
    settings |= {"nodes": len(network), "clock": clock, "evaluate_every": 8}
    return simulate(SMALL | settings, out=out).evaluations[-1]


@pytest.mark.parametrize("name", SIMULATED)
@pytest.mark.long_except(*QUICK)
def test_no_method_gets_a_common_model_around_the_only_bridge(name: str, tmp_path: Path) -> None:
    """The pairs 2-3 and 5-0 of the ring 0, 1, ... are no edges, so an all-reduce on it would bypass the bridge."""
    last = run_on(build_barbell(latency=100.0), name, 0, tmp_path)
    assert (last.seconds + (last.merge.seconds if last.merge else 0) > 100) == class_of(name).communicates


@pytest.mark.parametrize("name", [name for name in SIMULATED if name not in DEPEND_ON_NUMBERS])
@pytest.mark.long_except(*QUICK)
def test_other_numbers_change_no_steps_time_by_more_than_a_tenth(name: str, tmp_path: Path) -> None:
    for kind, graph in (("barbell", build_barbell()), ("backbone", build_backbone())):
        seconds = [run_on(graph, name, seed, tmp_path / f"{kind}{seed}").seconds for seed in range(3)]
        assert max(seconds) <= 1.1 * min(seconds), kind
