"""Experiments whose nodes take part now and then: simulated, on ranks, resumed, predicted, exported and refused."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms import ALGORITHMS, HUB_METHODS, SERVER_METHODS
from decentral.cli.explain import describe_cost
from decentral.config import Transport
from decentral.config.loading import validate_sections
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError, Notice
from decentral.experiment.exporting.export import build_averaged_model, load_run_models
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import run_rank, simulate
from decentral.interface.absence import begin_step
from decentral.runtime.drivers.lockstep import LockstepDriver
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import LAYOUTS, Quadratics
from tests.algorithms.contract.ranks import WIRES, on_ranks
from tests.experiment.checkpoint.runs import Place, metrics, models
from tests.experiment.notices import LAST_STEPS, ignore
from tests.support.combinations import for_each

INTERMITTENT_GOSSIP = [name for name, kind in ALGORITHMS.items() if kind.allows_absence]
SMALL = {"nodes": 6, "rounds": 12, "participation": 0.5, "diagnostics": [], "optimizer": {"lr": 0.05}}
PACKED = {"compression": {"name": "top-k", "fraction": 0.5}, "consensus_step": 0.3}
OPTIONS: dict[str, dict[str, Any]] = {
    **{name: {} for name in INTERMITTENT_GOSSIP},
    **{name: {"every": 3} for name in (*SERVER_METHODS, "fedavg", "local-descent", "noloco")},
    "gradalign": {},
    "gasloc": {"every": 3, "outer_momentum": 0.3},
    "mime": {"every": 3, "base": "adam"},
    "curriculum": {"every": 3, "client_order": "hard-first", "client_rounds": 9, "score": "both"},
    "choco": PACKED,
    "deepsqueeze": {**PACKED, "compression": "int8"},
    "sparseloco": {"every": 3, **PACKED},
    "sparta": {"fraction": 0.5},
}


def each_method(*quick: str) -> pytest.MarkDecorator:
    names = [pytest.param(name, marks=() if name in quick else pytest.mark.long) for name in OPTIONS]
    return pytest.mark.parametrize("name", names)


def sections_of(name: str) -> dict[str, Any]:
    graphs = {"epidemic": {"name": "epidemic", "recipients": 2}, "sgp": "directed_exponential"}
    return {"algorithm": {"name": name, **OPTIONS[name]}, "topology": graphs.get(name, "ring")}


def prepare(**sections: Any) -> PreparedRun:
    return prepare_main_method(validate_sections(**SMALL | sections))


def evaluate(ready: PreparedRun) -> list[Evaluation]:
    rows: list[Evaluation] = []
    simulate(ready, rows.append)
    return rows


def play(ready: PreparedRun, gradients: Any, starts: Matrix, rounds: int) -> Matrix:
    """The models after some rounds on other objectives than the experiment's."""
    driver, method = LockstepDriver(gradients), ready.algorithm
    peers = [replace(ready.build_peer(node), layout=LAYOUTS["one block"]) for node in range(ready.nodes)]
    states = [method.init(torch.tensor(start), peer) for start, peer in zip(starts, peers, strict=True)]
    for round in range(rounds):
        driver.advance({p.node: begin_step(method, states[p.node], replace(p, round=round)) for p in peers}, round)
    return np.array([state.x.numpy() for state in states])


def test_gossip_computes_its_equations() -> None:
    """On a regular graph, the weights are those of Metropolis for the graph of the present nodes."""
    ready, problem = prepare(algorithm={"name": "dsgd", "every": 2}, participation=0.7), Quadratics.draw(6)
    X, ring = problem.starts(), np.roll(np.eye(6), 1, 0) + np.roll(np.eye(6), -1, 0)
    for round in range(0, 12, 2):
        present = np.isin(range(6), [*ready.topology.participation.select(round)])
        for _ in range(2):
            X = X - 0.05 * present[:, None] * problem.gradients()(X)
        links = ring * np.outer(present, present)
        W = links / (1 + np.maximum.outer(links.sum(0), links.sum(0)))
        X = X + (W - np.diag(W.sum(0))) @ X
    np.testing.assert_allclose(play(ready, problem.answers(), problem.starts(), 12), X, rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize("name", INTERMITTENT_GOSSIP)
def test_gossip_comes_near_the_common_optimum(name: str) -> None:
    problem, rounds = Quadratics.draw(6), 1500 if name == "gradient-tracking" else 600
    found = play(prepare(**sections_of(name), optimizer={"lr": 0.01}), problem.answers(), np.zeros((6, 13)), rounds)
    error = np.linalg.norm(found - problem.optimum) / np.linalg.norm(problem.b - problem.optimum)
    assert error < (0.01 if name == "gradient-tracking" else 0.3), "1 for nodes that learn alone"


@pytest.mark.parametrize("name", ["dsgd", "fedavg"])
def test_meter_and_loss_are_of_the_present_nodes(name: str, tmp_path: Path) -> None:
    (trace := tmp_path / "trace.csv").write_text("0,1,1,0\n0,0,0,0\n")
    with pytest.warns(Notice, match="2 of 4 nodes are never available"):
        ready = prepare(
            nodes=4, rounds=2, evaluate_every=1, participation=str(trace), algorithm={"name": name, "every": 1}
        )
    start, first, second = evaluate(ready)
    losses = [ready.task.build_objective(node).gradient(ready.task.initial_vector()).loss.item() for node in (1, 2)]
    assert (first.loss, second.loss) == (sum(losses) / 2, None)
    frame = 64 + 4 * 650
    assert first.bytes_sent == second.bytes_sent == [2 * frame if name == "fedavg" else 0, frame, frame, 0]
    assert start.node_test_loss[3] == second.node_test_loss[3]
    assert start.test_loss != first.test_loss == second.test_loss
    assert ready.steps_per_round == 1


@each_method(*SERVER_METHODS, "fedavg", "local-descent")
@pytest.mark.long_except(every=10)
def test_stopped_within_a_job_and_resumed_on_ranks_it_is_the_same(name: str, tmp_path: Path) -> None:
    place = Place(tmp_path, **SMALL | sections_of(name) | {"nodes": 3, "participation": 0.67, "evaluate_every": 12})
    place.simulate("parts", rounds=6)
    resumed, whole = place.on_ranks("parts", resume="round-5", wire="shared-memory"), place.simulate("whole")
    assert models(resumed) == models(whole)
    for key in ("loss", "bytes_sent", "node_test_loss"):  # gloo sums the averaged model in an order of its own
        assert [row[key] for row in metrics(resumed)] == [row[key] for row in metrics(whole)]


@pytest.mark.long
@pytest.mark.parametrize("wire", WIRES)
@pytest.mark.parametrize("name", ["dsgd", "mime", "curriculum"])
def test_every_transport_gives_the_same_bits(name: str, wire: str) -> None:
    ready, rows = prepare(**sections_of(name), nodes=4, rounds=12), []
    on_ranks(4, lambda world: run_rank(world, ready, 0, 0, rows.append), wire=wire)
    last = evaluate(ready)[-1]
    assert (rows[-1].node_test_loss, rows[-1].bytes_sent) == (last.node_test_loss, last.bytes_sent)


@each_method("scaffold")
def test_explain_and_virtual_time_agree_with_the_run(name: str) -> None:
    ready = prepare(**sections_of(name))
    last, timed = evaluate(ready)[-1], evaluate(prepare(**sections_of(name), clock={"gradient_s": 1}))[-1]
    assert timed.model_copy(update={"seconds": last.seconds}) == last
    cost = describe_cost(ready, Transport())
    assert cost["bytes_per_round_busiest_node"] == last.bytes_sent[ready.busiest_node] / 12
    assert cost["participation"].startswith("3 of 6 nodes")


def test_a_checkpoint_exports_the_servers_model_and_knows_its_trace(tmp_path: Path) -> None:
    (tmp_path / "trace.csv").write_text("1 1 0\n0 1 1\n")
    place = Place(tmp_path, rounds=10, algorithm={"name": "fedavg", "every": 5}, participation="trace.csv")
    run = place.simulate("run")
    torch.testing.assert_close(*(build_averaged_model(load_run_models(run, which)) for which in (None, "round-10")))
    (tmp_path / "trace.csv").write_text("1 1 0\n1 0 1\n")
    with pytest.raises(ConfigError, match="csv or the graph has changed"):
        place.simulate("run", resume="round-5")


@pytest.mark.parametrize("name", HUB_METHODS)
def test_an_asynchronous_hub_has_jobs_for_a_share_of_its_clients(name: str) -> None:
    required = {"fedfix": {"every_s": 1}, "ringmaster": {"drop_after": 4}}
    options, star = {"name": name, **required.get(name, {})}, {"nodes": 7, "topology": "star"}
    spelled = prepare(**star, algorithm={**options, "assign": "random", "concurrency": 3}, participation=1).algorithm
    assert replace(prepare(**star, algorithm=options).algorithm, local=spelled.local) == spelled


def test_a_server_weights_clients_as_the_all_reduce_does() -> None:
    sections = {**sections_of("fedavg"), "partition": "quantity", "dtype": "float64"}
    served, reduced = (evaluate(prepare(**sections, participation=share))[-1] for share in (0.99, 1))
    assert served.test_loss == pytest.approx(reduced.test_loss, abs=1e-12)
    assert served.bytes_sent != reduced.bytes_sent


def test_labels_say_who_takes_part(tmp_path: Path) -> None:
    compare = [{"participation": 1}, {"participation": {"fraction": 0.5, "trace": "night.csv"}}]
    methods = resolve_methods(Place(tmp_path).experiment(participation=0.1, compare=compare))
    assert [m.label for m in methods] == ["dsgd ring 10%", "dsgd ring", "dsgd ring 50% of night", "allreduce", "ddp"]


def test_local_steps_that_reach_no_server_are_reported() -> None:
    with pytest.warns(Notice, match="last 2 of 12 rounds"):
        prepare(algorithm="scaffold")


def test_a_method_of_the_users_own_has_to_allow_absence(tmp_path: Path) -> None:
    source = (Path(__file__).parents[3] / "launch" / "examples" / "my_method.py").read_text()
    name = re.findall(r"class (\w+)\(.*Algorithm\)", source)[0]
    (tmp_path / "absent_code.py").write_text(f"{source}\nclass Allowed({name}):\n    allows_absence = True\n")
    place = Place(tmp_path, **SMALL | {"rounds": 1, "topology": "complete"})
    with pytest.raises(ConfigError, match="set its allows_absence to True"):
        place.simulate("refused", algorithm=f"absent_code:{name}")
    assert metrics(place.simulate("run", algorithm="absent_code:Allowed"))[-1]["bytes_sent"].count(0) == 3


STAR = {"topology": "star"}
REFUSALS: dict[str, dict[str, Any]] = {
    "at most 1": {"participation": 10},
    "found '10%'; required: a number": {"participation": "10%"},
    "none of the 6 clients": {"participation": 0.01},
    "cannot be read": {"participation": "missing.csv"},
    "no node is ever absent": {"participation": {"every": 2}},
    "multiple of the method's 10": {"algorithm": "mime", "participation": {"fraction": 0.5, "every": 15}},
    "remove `survive`": {"transport": {"survive": True}},
    "would drift": {"topology": "directed_exponential"},
    "omit delay": {"algorithm": {"name": "sgp", "delay": 1}},
    **{f"{name} needs every node": {"algorithm": name} for name in ("d2", "allreduce", "ddp", "swift", "mcgd")},
    "no synchronous rounds": {**STAR, "algorithm": "fedbuff", "participation": "trace.csv"},
    "concurrency also sets": {**STAR, "algorithm": {"name": "fedbuff", "concurrency": 2}},
    "same clients busy": {**STAR, "algorithm": {"name": "fedbuff", "assign": "ready"}},
    "another client": {"algorithm": "scaffold", "nodes": 1},
    "takes the local step itself": {"algorithm": "mime", "optimizer": {"lr": 0.1, "momentum": 0.9}},
    "set base: adam": {"algorithm": {"name": "mime", "beta2": 0.9}},
    "without client_rounds": {"algorithm": {"name": "curriculum", "client_order": "random"}},
    "max_clients, which changes nothing": {"algorithm": {"name": "curriculum", "max_clients": 2}},
}


@ignore(LAST_STEPS)
@for_each(message=REFUSALS)
def test_what_cannot_work_is_refused(message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        prepare(**REFUSALS[message])


def test_steps_that_do_not_reach_the_server_are_told(tmp_path: Path) -> None:
    place = Place(tmp_path, algorithm="scaffold", optimizer={"lr": 0.1})
    with pytest.warns(Notice, match="the local steps of the last 4 of 14 rounds do not reach the server"):
        prepare_main_method(place.experiment())
