"""Tokens on graphs that change in time: they walk the edges of each turn, and their visits approach the target."""

from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms import TOKEN_METHODS
from decentral.algorithms.tokens.seeded_route_round import advance_routes, start_routes
from decentral.config.registry import class_of
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.topology.walks.markov_chain import build_token_chain
from decentral.topology.walks.random_walk import Walk
from tests.algorithms.contract.problems import shipped
from tests.algorithms.contract.runs import sgd
from tests.algorithms.laws.methods import build_settings, prepare_run
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import WIRE, Script
from tests.support.combinations import for_each

GRAPHS: dict[str, dict[str, Any]] = {
    "perfect matchings": {"name": "hypercube", "nodes": 8, "schedule": "matchings"},
    "unequal degrees": {"name": "star", "nodes": 6, "schedule": {"name": "matcha", "budget": 0.6}},
}


@for_each(graph=GRAPHS, target=["uniform", "degree"], turn=[0, 1, 2])
def test_each_turn_keeps_the_target(graph: str, target: Any, turn: int) -> None:
    chain = build_token_chain(shipped(**GRAPHS[graph]), Walk("metropolis"), target)
    draws = (np.arange(120) + 0.5) / 120
    kernel = np.array(
        [
            np.bincount([*map(chain.neighborhood(node, turn).next_node, draws)], minlength=chain.n) / len(draws)
            for node in range(chain.n)
        ]
    )
    assert np.trace(kernel) < chain.n
    np.testing.assert_allclose(chain.target @ kernel, chain.target, atol=0.005)


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize(
    ("name", "options"), [("mcgd", {}), ("sa-srrw", {}), ("sa-srrw", {"kernel": "hdt", "target": "degree"})]
)
@pytest.mark.filterwarnings("ignore")
def test_visits_follow_the_edges_of_their_round_and_approach_the_target(graph: str, name: str, options: Any) -> None:
    topology = shipped(**GRAPHS[graph])
    method = class_of(name)(local=sgd(0.1), visits=8, **options).for_topology(topology)
    routes = start_routes(method, 0, topology.nodes)
    visits = np.zeros(topology.nodes)
    for visit in range(6000):
        ((_, sender, receiver),) = advance_routes(routes, method, 0)
        assert receiver == sender or receiver in topology.row(sender, visit // 8).to
        visits[sender] += 1
    degrees = np.array([topology.graph.degree[node] for node in range(topology.nodes)])
    target = degrees / degrees.sum() if options else 1 / topology.nodes
    assert abs(visits / visits.sum() - target).sum() / 2 < (0.1 if name == "mcgd" else 0.03)


@IGNORE_NOTICES_OF_METHODS
@pytest.mark.filterwarnings("ignore:the walk visits the nodes")
@pytest.mark.parametrize("name", TOKEN_METHODS)
@pytest.mark.long_except("sa-srrw")
def test_wrap_has_the_models_of_the_simulator(name: str) -> None:
    optimizer = {"lr": 0.05, "schedule": {"name": "cosine", "rounds": 13}}
    topology = {"name": "ring", "schedule": "matchings"}
    settings = build_settings(name, algorithm=name, topology=topology, optimizer=optimizer)
    prepared = prepare_run(settings)

    def train(session: Session) -> torch.Tensor:
        script = Script(session, prepared, settings)
        script.train(12)
        model = flat_parameters(script.model)
        script.average()
        return model

    simulated = simulate(prepared, lambda *_: None)
    expected = [flat_parameters(simulated[node]) for node in range(prepared.nodes)]
    torch.testing.assert_close(in_sessions(train, prepared.nodes, wire=WIRE), expected, rtol=0, atol=0)
