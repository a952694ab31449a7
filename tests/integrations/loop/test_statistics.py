"""`decentral.stats` against an oracle that has the models of all nodes, ranks as threads."""

import json
import logging
from collections.abc import Callable, Mapping
from threading import Barrier, Event
from types import SimpleNamespace
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import decentral
from decentral.algorithms import HUB_METHODS, STREAMING_METHODS, TOKEN_METHODS
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.interface import distance_meter
from decentral.interface.distance_meter import UNKNOWN, DistanceMeter
from decentral.runtime.launch.world import World
from decentral.runtime.statistics import build_statistics
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.preparation.local_settings.methods import choose_settings
from tests.integrations.loop.every_method import WIRE
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.support.event_log import EventLog

pytestmark = pytest.mark.timeout(120)

TYPES = {"steps": int, "bytes_sent": int, "waited_s": float, "mean_staleness": float, "max_staleness": int}
TYPES |= {"neighbors": int, "living_neighbors": int, "neighbor_distance": float, "averaged_nodes": int}
TYPES_OF_STREAMS = {"pass_steps": float} | {f"limited_by_{each}": int for each in ("link", "latency", "processor")}
NAMES = [*(name for name in METHODS if not class_of(name).uses_torch_ddp), "none"]
"""Threads have no default process group, which DDP needs."""
QUICK = ("dsgd", "gradient-tracking", "sgp", "ad-psgd", "swift", "fedavg", "sa-srrw", "none")

WITHOUT_DISTANCE = {
    "relay-sgd": "a message is the sum over a branch of the tree",
    "power-gossip": "a message is the product of a model with a vector",
    "alone": "it sends nothing",
    **dict.fromkeys(TOKEN_METHODS, "a message is a token"),
}
SEND_RESULTS = ("dcd", "ecd", "consensus-control")
"""They send the model that a step ends with."""
SEND_STARTS = ("sparseloco",)
"""It sends the model that a step begins with, which is the same at all nodes in the first."""
INT8 = {"compression": "int8"}
OPTIONS: dict[str, dict[str, Any]] = {
    **{name: INT8 | {"consensus_step": 0.5} for name in ("choco", "beer", "motef", "deepsqueeze")},
    **{name: {"max_delay": 0} for name in ("ad-psgd", "swift", "async-gradient-push")},
    **dict.fromkeys(("dcd", "ecd"), INT8),
    **{name: INT8 | {"copy_step": 1.0} for name in ("lead", "lead-lsvrg")},
    "sparseloco": INT8 | {"consensus_step": 0.5, "every": 1},
    "consensus-control": {"of": "dsgd", "target": 1e9},
    "delayed-dsgd": {"delay": 0},
    "gasloc": {"outer_lr": 1.0},
    "sgp": {"delay": 0},
    "local-descent": {"every": 2},
    "hierarchical": {"group": 1},
    "sparta": {"fraction": 1.0},
    "streaming-diloco": {"outer_lr": 1.0},
}
"""With these, the first exchange carries the whole models, and an asynchronous node waits for it."""


def draw_vector(rank: int, size: int) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(rank)) * (1 + rank)


def wrap(session: Session, rate: float = 0.0, dtype: torch.dtype = torch.float32, **arguments: Any) -> Any:
    """Wrap a model. Without a learning rate, give each node weights of its own, which local steps hardly change."""
    model = nn.Linear(15, 8, dtype=dtype)
    model, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), lr=rate or 1e-7), **arguments)
    model.inputs = draw_vector(session.world.rank, 15).to(dtype)
    if not rate:
        session.find_wrapped(model).watcher.loads.forget()  # or the first step would make the models equal
        for parameter, values in zip(model.parameters(), draw_vector(session.world.rank, 128).split(120), strict=True):
            parameter.data.copy_(values.view_as(parameter))
    return model, optimizer


def copy_model(model: nn.Module) -> Tensor:
    return parameters_to_vector(model.parameters()).detach().double()


def take_step(model: nn.Module, optimizer: Any) -> None:
    def compute_loss() -> Tensor:
        optimizer.zero_grad()
        loss: Tensor = model(model.inputs).sum()
        loss.backward()
        return loss

    optimizer.step(compute_loss)


def read(session: Session, model: nn.Module) -> dict[str, Any]:
    numbers = session.find_wrapped(model).read_statistics()
    assert {key: type(value) for key, value in numbers.items()} in (TYPES, TYPES | TYPES_OF_STREAMS)
    assert json.loads(json.dumps(numbers, allow_nan=False)) == numbers
    return numbers


def compute_distance(models: list[Tensor], node: int, weights: Mapping[int, float]) -> float:
    mean = np.average([models[j].numpy() for j in weights], axis=0, weights=[*weights.values()])
    return float(np.linalg.norm(mean - models[node].numpy()))


def run(nodes: int, train: Callable[[Session], Any], **keywords: Any) -> list[Any]:
    def work(world: World) -> Any:
        session = Session(world)
        try:
            return train(session)
        finally:
            session.close()

    return on_ranks(nodes, work, wire=WIRE, **keywords)


class Result(NamedTuple):
    numbers: dict[str, Any]
    models: list[Tensor]  # at the start, and after each step
    graph: Any


def read_after_exchange(nodes: int, rate: float, steps: int, survive: bool = False, **arguments: Any) -> list[Result]:
    """Take at least so many steps, until the node has sent something; or until it first owes a gradient."""
    all_have_read = Barrier(nodes, timeout=60)

    def train(session: Session) -> Result:
        model, optimizer = wrap(session, rate, **arguments)
        wrapped, numbers, models = session.find_wrapped(model), [read(session, model)], [copy_model(model)]
        assert numbers[0]["steps"] == numbers[0]["bytes_sent"] == 0
        if wrapped.replica.works_on_request:
            for _ in optimizer.steps(4):
                numbers.append(read(session, model))
                take_step(model, optimizer)
            return Result([*numbers, read(session, model)][1], models, wrapped.plan.node_plan.topology)
        if arguments["algorithm"] in [{"name": name, **OPTIONS.get(name, {})} for name in STREAMING_METHODS]:
            take_step(model, optimizer)
            wrapped.watcher.drain()  # no step waits for an exchange
            return Result(read(session, model), models, wrapped.plan.node_plan.topology)
        most = steps if wrapped.replica.is_asynchronous else 4  # the bytes of a push count once a thread has sent it
        while len(numbers) <= steps or (not numbers[-1]["bytes_sent"] and len(numbers) <= most):
            take_step(model, optimizer)
            numbers.append(read(session, model))
            models.append(copy_model(model))
        assert numbers[-1]["steps"] == len(numbers) - 1
        all_have_read.wait()
        return Result(numbers[-1], models, wrapped.plan.node_plan.topology)

    return run(nodes, train, survive=survive)


@IGNORE_NOTICES_OF_METHODS
@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.long] * (name not in QUICK)) for name in NAMES])
def test_every_method_has_the_keys_and_the_true_distance(name: str) -> None:
    kind = None if name == "none" else class_of(name)
    settings = {"algorithm": name} if kind is None else choose_settings(name, **OPTIONS.get(name, {}))
    nodes = 2 if kind is not None and kind.is_asynchronous else 4  # whose first message is then no race
    topology = settings.get("topology", "ring") if nodes == 4 else nx.path_graph(2)
    rate, steps = (0.1, 2) if name in (*SEND_RESULTS, *SEND_STARTS) else (0.0, 1)
    try:
        results = read_after_exchange(nodes, rate, steps, algorithm=settings["algorithm"], topology=topology)
    except ConfigError as error:
        if "server" not in str(error) and "samples" not in str(error):
            raise
        return
    models = [result.models[-1 if name in SEND_RESULTS else -2 if name in SEND_STARTS else 0] for result in results]
    for node, (numbers, _, graph) in enumerate(results):
        is_central = kind is not None and kind.centralized
        others = [j for j in range(nodes) if j != node]
        if name in WITHOUT_DISTANCE or (name in HUB_METHODS and node == 0):
            assert numbers["neighbor_distance"] == UNKNOWN
        elif name in STREAMING_METHODS:  # which may have averaged some fragments a second time
            assert 0 <= numbers["neighbor_distance"] <= 1.02 * compute_distance(models, node, dict.fromkeys(others, 1))
        elif kind is None or (is_central and name not in ("fedavg", "diloco")):
            assert numbers["neighbor_distance"] == 0  # they have one model, as long as nobody replaces it
        else:
            sources = others if is_central else graph.row(node, 0).sources
            expected = compute_distance(models, node, dict.fromkeys(sources, 1)) if sources else UNKNOWN
            assert numbers["neighbor_distance"] == pytest.approx(expected, rel=0.02)
        neighbors = 0 if kind is None else len(others if is_central else graph.neighbors(node))
        assert numbers["neighbors"] == numbers["living_neighbors"] == neighbors


@IGNORE_NOTICES_OF_METHODS
@pytest.mark.parametrize(
    "arguments",
    [
        {"algorithm": "dsgd"},
        {"algorithm": {"name": "dsgd", "order": "adapt-while-communicate"}, "dtype": torch.bfloat16},
        *(
            pytest.param(arguments, marks=pytest.mark.long)
            for arguments in (
                {"algorithm": "dsgd", "dtype": torch.bfloat16},
                {"algorithm": "dsgd", "compression": "fp16"},
                {"algorithm": {"name": "sgp", "order": "adapt-while-communicate"}},
                {"algorithm": {"name": "gradient-tracking", "order": "adapt-then-combine"}},
                *({"algorithm": {"name": name, **OPTIONS[name]}, "survive": True} for name in ("choco", "lead")),
            )
        ),
    ],
    ids=str,
)
def test_neighbors_count_by_their_weights(arguments: dict[str, Any]) -> None:
    """Metropolis weights of a triangle 0, 1, 2 with node 3 at node 2."""
    results = read_after_exchange(4, 0.0, 1, topology=nx.Graph([(0, 1), (0, 2), (1, 2), (2, 3)]), **arguments)
    rows = [{1: 1 / 3, 2: 1 / 4}, {0: 1 / 3, 2: 1 / 4}, dict.fromkeys((0, 1, 3), 1 / 4), {2: 1 / 4}]
    expected = [compute_distance([result.models[0] for result in results], node, row) for node, row in enumerate(rows)]
    assert [result.numbers["neighbor_distance"] for result in results] == pytest.approx(expected, rel=0.005)


def test_the_sample_of_a_large_model_has_its_small_tensors() -> None:
    """Half of the squared distance lies in a bias of ten numbers among a million."""
    sizes, generator = [1_000_000, 0, 10, 3000], torch.Generator().manual_seed(0)
    offset = torch.randn(sum(sizes), generator=generator)
    offset[1_000_000:1_000_010] *= 300
    meter = DistanceMeter(offset, sizes)
    meter.record([(1, offset)])
    assert meter.read() == pytest.approx(offset.norm().item(), rel=0.05)
    meter.record([(1, torch.ones(50_000))])  # a part stands for the whole
    assert meter.read() == pytest.approx(sum(sizes) ** 0.5)


def test_staleness_is_that_of_the_histogram() -> None:
    numbers = build_statistics(5, 0, 0, 2, staleness=[3, 0, 1, 0])
    assert (numbers["mean_staleness"], numbers["max_staleness"]) == (0.5, 2)


def test_a_gpu_is_never_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stand-in: the tensor claims to be on a GPU, and the test says when a copy has arrived."""
    events: list[Event] = []

    def start_copy(number: Tensor) -> Any:
        events.append(Event())
        return number, SimpleNamespace(query=events[-1].is_set)

    monkeypatch.setattr(distance_meter, "start_copy_to_host", start_copy)
    meter = DistanceMeter(torch.zeros(4).as_subclass(type("OnGPU", (Tensor,), {"is_cuda": True})))
    meter.record([(1, torch.ones(4))])
    assert meter.read() == UNKNOWN
    events[0].set()
    assert meter.read() == 2
    meter.record([(2, torch.ones(4))])
    assert meter.read() == 2
    events[1].set()
    assert meter.read() == 4


def test_a_lost_neighbor_is_counted_and_logged(event_log: EventLog) -> None:
    have_stepped, is_gone = Barrier(3, timeout=60), Event()

    def train(session: Session) -> Any:
        model, optimizer = wrap(session)
        take_step(model, optimizer)
        have_stepped.wait()
        if session.world.rank == 2:
            session.find_wrapped(model).driver.membership.leave("the test says so")  # type: ignore[union-attr]
            is_gone.set()
            return read(session, model), None
        is_gone.wait(60)
        before = copy_model(model)
        take_step(model, optimizer)
        return read(session, model), before

    (first, x), (second, y), (gone, _) = run(3, train, survive=True)
    assert [(own["neighbors"], own["living_neighbors"]) for own in (first, second, gone)] == [(2, 1), (2, 1), (2, 0)]
    assert first["neighbor_distance"] == pytest.approx((x - y).norm().item(), abs=1e-4)
    (record,) = (vars(record) for record in event_log.records if vars(record).get("event") == "node_left_out")
    assert (record["name"], record["levelno"], record["node"]) == ("decentral", logging.WARNING, 2)


@pytest.mark.parametrize("algorithm", ["dsgd", "ddp"])
def test_it_takes_the_optimizer_or_the_model(algorithm: str) -> None:
    decentral.init()
    try:
        model = nn.Linear(15, 8)
        plain = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer = decentral.wrap(model, plain, algorithm=algorithm)
        model.inputs = torch.ones(15)
        take_step(model, optimizer)
        assert decentral.stats(optimizer).keys() == TYPES.keys()
        assert decentral.stats(optimizer) == decentral.stats(model)
        assert (decentral.stats(model)["steps"], decentral.stats(model)["neighbor_distance"]) == (1, 0)
        with pytest.raises(ConfigError, match=r"this SGD is not one that decentral\.wrap returned"):
            decentral.stats(plain)
    finally:
        decentral.shutdown()


def test_the_distance_of_fragments_is_that_of_their_last_exchanges() -> None:
    meter = DistanceMeter(torch.zeros(8), [8])
    meter.record_part(0, torch.ones(4), 0.5)
    assert meter.read() == pytest.approx(32**0.5)  # as if the other half were alike
    meter.record_part(1, torch.full((4,), 3.0), 0.75)
    meter.record_part(0, torch.zeros(4), 0.5)
    assert meter.read() == pytest.approx(8)
