"""Asynchronous streams in virtual time: their equations, their groups, the optimizer below them, and the last merge.

What must hold at any delay is in `tests/fault_schedules`.
"""

from collections.abc import Callable
from itertools import combinations
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch

from decentral.algorithms import STREAMING_METHODS
from decentral.algorithms.streaming.asynchronous import Streams
from decentral.algorithms.streaming.groups import build_streams
from decentral.algorithms.streaming.member import MOST_MISSED
from decentral.algorithms.streaming.messages import Act, Head, Numbers, bundle_packets
from decentral.algorithms.streaming.streaming_node import StreamingNode
from decentral.algorithms.updates.inner_step import InnerStep
from decentral.compression.stream_codes import CODES
from decentral.errors import ConfigError
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.optim import Muon
from decentral.runtime.simulator import SimulatedLink, VirtualTime
from decentral.topology.topology import Topology
from tests.algorithms.contract.free_runs import play_freely
from tests.algorithms.contract.oracle import Gradients, Matrix
from tests.algorithms.contract.problems import DIMENSION, LAYOUTS, Quadratics, graph, shipped
from tests.algorithms.contract.runs import peer_at, sgd
from tests.algorithms.laws.methods import prepare_run

STEPS = 12
pytestmark = pytest.mark.filterwarnings("ignore:an all-reduce links")


def step_with_outer_momentum(x: Matrix, gradients: Gradients, lr: float, momentum: float, outer_lr: float) -> Matrix:
    """Return the models after STEPS steps of one group, whose average of each step arrives during the next."""
    anchor, velocity, change = x.copy(), np.zeros_like(x), np.zeros_like(x)
    for _ in range(STEPS):
        x = x - lr * gradients(x) + change
        way = x - anchor
        velocity = momentum * velocity + way
        anchor = np.broadcast_to((anchor + outer_lr * (way + momentum * velocity)).mean(0), x.shape)
        change = anchor - x
    return x


def step_with_growing_momentum(x: Matrix, gradients: Gradients, lr: float, momentum: float) -> Matrix:
    """The same for Nesterov's method of 1983 on the nodes' mean."""
    last, change = x.mean(0), np.zeros_like(x)
    for k in range(1, STEPS + 1):
        x = x - lr * gradients(x) + change
        mean = x.mean(0)
        change, last = mean + min(momentum, k / (k + 3)) * (mean - last) - x, mean
    return x


ORACLES: dict[str, tuple[dict[str, Any], Callable[..., Matrix], tuple[float, ...]]] = {
    "streaming": ({"momentum": 0.5}, step_with_growing_momentum, (0.05 * 0.12 / 0.5, 0.88)),
    "streaming-diloco": ({}, step_with_outer_momentum, (0.05, 0.9, 0.4)),
}
"""Options of SGD at the rate 0.05; the equations; and the rate, momentum and outer rate that follow."""
AUTO: dict[str, Any] = {"outer_momentum": "auto"}
OUTER_MOMENTA = {"streaming": AUTO, "streaming-diloco": {}}


@pytest.mark.parametrize("name", STREAMING_METHODS)
@pytest.mark.parametrize("bits", [16, 8])
@pytest.mark.diagonal
def test_on_a_fast_network_a_method_follows_its_equations(name: str, bits: int) -> None:
    options, oracle, settings = ORACLES[name]
    problem, starts = Quadratics.draw(4, noisy_rounds=STEPS), np.ones((4, DIMENSION))
    method = STREAMING_METHODS[name](local=sgd(0.05, **options), bits=bits, fragment=2, **OUTER_MOMENTA[name])
    time = VirtualTime([1.0] * 4, lambda i, j: SimulatedLink(1e-3))
    run, _ = play_freely(method, graph("complete-4"), problem.answers(), starts, time, rounds=STEPS)
    expected = oracle(starts, problem.gradients(), *settings)
    assert abs(expected - starts).max() > 1
    assert abs(run.after(STEPS) - expected).max() < (2e-3 if bits == 16 else 2e-2)


def test_in_one_group_all_nodes_have_the_same_outer_momentum() -> None:
    problem, method = Quadratics.draw(4), STREAMING_METHODS["streaming-diloco"](local=sgd(0.05), fragment=2)
    time = VirtualTime([1.0] * 4, lambda i, j: SimulatedLink(1e-3))
    run, _ = play_freely(method, graph("complete-4"), problem.answers(), np.ones((4, DIMENSION)), time, rounds=3)
    velocities = torch.stack([state.mixer.momentum.velocity for state in run.states])
    assert velocities.std(0).max() < 1e-2 * velocities.abs().max()


def test_the_rows_of_a_grid_begin_together_and_half_a_model_from_the_columns() -> None:
    grid = np.arange(9).reshape(3, 3)
    mixer = Streams(groups=[*grid.tolist(), *grid.T.tolist()]).for_topology(shipped("complete", 9))
    assert [mixer.find_phase(stream) for stream in range(6)] == [0, 0, 0, 0.5, 0.5, 0.5]


def test_a_slow_link_or_node_holds_up_no_step() -> None:
    time = VirtualTime([1.0, 1.0, 1.0, 30.0], lambda i, j: SimulatedLink(20.0 if 0 in (i, j) else 0.1))
    method, problem = STREAMING_METHODS["streaming"](local=sgd(0.01)), Quadratics.draw(4)
    run, _ = play_freely(method, graph("complete-4"), problem.answers(), problem.starts(), time, duration_s=90)
    assert run.made == [90, 90, 90, 3]
    assert all(state.mixer.averages for state in run.states)


@pytest.mark.parametrize(
    ("groups", "in_a_row"),
    [([[0, 1, 2], [2, 3, 4]], MOST_MISSED), ([[0, 1, 2], [2, 3], [3, 4]], 1), ([[0, 1, 2, 3, 4], [2, 3, 4]], 2)],
    ids=["crossing", "pair", "nested"],
)
def test_a_busy_member_misses_few_exchanges_in_a_row(
    groups: list[list[int]], in_a_row: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another stream has node 2's only fragment whenever node 0 asks for it. Only a request that waits gets it."""
    answers: list[str] = []  # O for an offer, D for a decline
    send = StreamingNode.send

    def record(node: StreamingNode, to: int, head: Head, numbers: Numbers | None = None) -> None:
        if (node.peer.node, to) == (2, 0) and head.act in (Act.OFFER, Act.DECLINE):
            answers.append(Act(head.act).name[0])
        send(node, to, head, numbers)

    monkeypatch.setattr(StreamingNode, "send", record)
    problem = Quadratics.draw(5)
    method = STREAMING_METHODS["streaming"](local=sgd(0.01), groups=groups, fragment=DIMENSION)
    time = VirtualTime([1.0] * 5, lambda i, j: SimulatedLink(0.3 if max(i, j) > 2 else 0.01))
    play_freely(method, shipped("complete", 5), problem.answers(), problem.starts(), time, duration_s=30)
    assert max(map(len, "".join(answers).split("O"))) == in_a_row
    assert answers.count("O") > 5


@pytest.mark.parametrize("seed", range(5))
def test_cliques_cover_every_edge_and_no_other_pair(seed: int) -> None:
    topology = Topology.static("drawn", nx.connected_watts_strogatz_graph(12, 6, 0.3, seed=seed), "metropolis")
    groups = [stream.members for stream in build_streams(topology, "cliques", 16)]
    assert {pair for group in groups for pair in combinations(group, 2)} == {*topology.edges}
    assert len(groups) < len(topology.edges) / 2


@pytest.mark.parametrize(
    ("nodes", "size", "alone", "nested"),
    [(8, 16_384, 16, 32), (16, 10**6, 32, 64), (8, 4096, 8, 16), (8, 10**6, 32, 32)],
)
def test_a_group_around_others_leaves_them_most_fragments(nodes: int, size: int, alone: int, nested: int) -> None:
    """Each of its owners holds one all the time; with half of all held, two sites learn a seventh more slowly."""
    everyone = [*range(nodes)]
    for groups, fragments in ([everyone], alone), ([everyone[:4], everyone[4:], everyone], nested):
        mixer = Streams(groups=groups).for_topology(shipped("complete", nodes))
        assert len(mixer.split_model(size)) == fragments


@pytest.mark.parametrize(
    ("nodes", "size", "bits", "share"),
    [(2, 124 * 10**6, "auto", 1 / 15), (8, 10**7, "auto", 1 / 8), (8, 10**7, 8, 1 / 4), (8, 10**6, "auto", 1 / 4)],
)
def test_a_small_part_of_a_large_model_is_in_flight(nodes: int, size: int, bits: Any, share: float) -> None:
    mixer = Streams(bits=bits).for_topology(shipped("complete", nodes))
    fragments = len(mixer.split_model(size))
    assert nodes * mixer.choose_window(fragments) / fragments == pytest.approx(share)


def test_listed_groups_may_overlap_and_have_their_own_bits() -> None:
    streams = build_streams(shipped("complete", 4), [[1, 0], [2, 3], {"nodes": [0, 2], "bits": 2}, [3]], 8)
    assert [stream[:2] for stream in streams] == [((0, 1), 8), ((2, 3), 8), ((0, 2), 2), ((3,), 8)]


@pytest.mark.parametrize(
    ("groups", "message"),
    [
        ([[0, 1, 2], [2, 3]], "nodes 0 and 2 are not neighbors in ring"),
        ([[0, 1], [2, 3]], "no chain of `groups` from node 0 to node 2"),
        ([[0, 4]], "different nodes from 0 to 3"),
        ([[1, 1]], "different nodes from 0 to 3"),
        ([], "no chain of `groups`"),
    ],
)
def test_groups_that_cannot_work_are_refused(groups: list[list[int]], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        build_streams(shipped("ring", 4), groups, 16)


DECOUPLED = {"decoupled_weight_decay": True}
INNER_ADAM = {"lr": 0.04, "betas": (0.0, 0.999)}


@pytest.mark.parametrize(
    ("kind", "given", "options", "inner", "momentum"),
    [
        ("SGD", {"momentum": 0.9, "nesterov": True}, {}, {"lr": 0.12}, 0.88),
        ("SGD", {}, {"outer_momentum": 0.5}, {"lr": 0.05}, 0.5),
        ("AdamW", {"betas": (0.9, 0.95)}, {}, {"lr": 0.04, "betas": (0.0, 0.95), "weight_decay": 0.005}, 0.8),
        ("Adam", DECOUPLED | {"weight_decay": 0.5}, {}, DECOUPLED | INNER_ADAM | {"weight_decay": 0.25}, 0.8),
        ("Adam", {"weight_decay": 0.5}, {}, INNER_ADAM | {"weight_decay": 0.5}, 0.8),
        ("SGD", {"momentum": 0.9, "weight_decay": 0.5}, {}, {"lr": 0.12, "weight_decay": 0.5}, 0.88),
        ("SGD", {"momentum": 0.9}, {"keep_optimizer": True}, None, 0),
        ("Adam", {}, {"keep_optimizer": True, "outer_momentum": 0.3}, None, 0.3),
        ("RMSprop", {}, {}, None, 0),
        ("SGD", {"momentum": 0.9, "weight_decay": 0.5}, {"outer_momentum": None}, None, 0),
        ("AdamW", {}, {"outer_momentum": None}, None, 0),
    ],
)
def test_the_optimizer_steps_without_momentum_and_keeps_its_settings(
    kind: str, given: dict[str, Any], options: dict[str, Any], inner: dict[str, Any] | None, momentum: float
) -> None:
    constructor, given = getattr(torch.optim, kind), given | {"lr": 0.1}
    method = STREAMING_METHODS["streaming"](local=TorchOptimizerFactory(constructor, given), **AUTO | options)
    peer = peer_at(graph("complete-8"), 0, LAYOUTS["one block"])
    peer.round = 100  # the factor has grown
    state, expected = method.init(torch.ones(DIMENSION), peer), torch.nn.Parameter(torch.ones(DIMENSION))
    optimizer, (rule, mixer) = constructor([expected], **inner or given), method.parts
    for gradient in torch.randn(3, DIMENSION, generator=torch.Generator().manual_seed(0)):
        expected.grad = gradient.clone()
        optimizer.step()
        rule.update_(state, gradient, peer, True)
    torch.testing.assert_close(state.x, expected.detach())
    assert mixer.outer_momentum == momentum
    assert {key: state.local.settings[key] for key in given} == given


@pytest.mark.parametrize(("schedule", "beta", "momentum"), [("auto", 0.0, 0), ("auto", 0.5, 0.5), ("auto", 0.95, 0.9)])
def test_on_a_schedule_the_outer_momentum_is_at_most_adams_own(schedule: Any, beta: float, momentum: float) -> None:
    """With more, a GAN with beta1 = 0 circles far from its data."""
    local = TorchOptimizerFactory(torch.optim.Adam, {"betas": (beta, 0.99)})
    assert STREAMING_METHODS["streaming"](local=local, schedule=schedule, **AUTO).parts[1].outer_momentum == momentum
    assert (
        STREAMING_METHODS["streaming"](local=local, schedule=schedule, outer_momentum=0.7).parts[1].outer_momentum
        == 0.7
    )


@pytest.mark.parametrize(("step", "factor"), [(1, 2**0.01), (50, 2**0.5), (100, 2), (1000, 2)])
def test_adams_factor_grows_in_the_first_steps(step: int, factor: float) -> None:
    """With the whole factor from the start, a transformer at DDP's best rate stays at the loss of bigrams."""
    local = TorchOptimizerFactory(torch.optim.AdamW, {"lr": 1.0, "weight_decay": 0.5})
    method = STREAMING_METHODS["streaming"](local=local, schedule="auto", **AUTO).for_topology(graph("complete-8"))
    peer = peer_at(graph("complete-8"), 0, LAYOUTS["one block"])
    peer.round = step - 1
    state = method.init(torch.ones(DIMENSION), peer)
    method.parts[0].update_(state, torch.ones(DIMENSION), peer, True)
    assert state.x.tolist() == pytest.approx([1 - (1 - 0.9) * (factor + 0.5)] * DIMENSION)
    (moments,) = state.local.optimizer.state.values()
    assert moments["exp_avg"].tolist() == pytest.approx([1 - 0.9 / 3] * DIMENSION)


@pytest.mark.parametrize(("is_released", "factor"), [(False, 2**0.2), (True, 2)])
def test_asynchronous_streams_let_the_factor_grow_unless_a_release_has_begun_the_run(
    is_released: bool, factor: float
) -> None:
    """Such a run has had the whole factor. With a smaller one, it would train on to a higher loss."""
    method = STREAMING_METHODS["streaming"](local=TorchOptimizerFactory(torch.optim.Adam, {"lr": 1.0}), **AUTO)
    peer = peer_at(graph("complete-8"), 0, LAYOUTS["one block"])
    peer.round = 19
    state = method.init(torch.ones(DIMENSION), peer)
    if is_released:
        state.rule = None
    method.parts[0].update_(state, torch.ones(DIMENSION), peer, True)
    assert state.x.tolist() == pytest.approx([1 - (1 - 0.8) * factor] * DIMENSION)


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="Muon needs torch 2.9")
@pytest.mark.parametrize(("schedule", "momentum"), [("auto", 0.5), (None, 0), ({"delay": 2}, 0)])
def test_muon_has_an_outer_momentum_only_with_whole_passes(schedule: Any, momentum: float) -> None:
    method = STREAMING_METHODS["streaming"](local=TorchOptimizerFactory(Muon), schedule=schedule, **AUTO)
    assert method.parts[1].outer_momentum == momentum
    assert isinstance(method.parts[0], InnerStep) == bool(momentum)


EXPERIMENT = {
    "nodes": 4,
    "rounds": 4,
    "evaluate_every": 2,
    "diagnostics": [],
    "data": "digits",
    "model": "linear",
    "topology": "complete",
    "algorithm": "streaming",
    "clock": {"gradient_s": 0.01, "latency_s": 0, "rate_bit_s": 8e6},
}


def evaluate(**settings: Any) -> list[Evaluation]:
    evaluations: list[Evaluation] = []
    simulate(prepare_run(EXPERIMENT | settings), evaluations.append)
    return evaluations


@pytest.mark.parametrize(
    ("algorithm", "topology", "label"),
    [
        ("streaming", "complete", "streaming all-reduce"),
        ({"name": "streaming", "groups": [[0, 1, 2, 3]], "bits": 4}, "complete", "streaming all-reduce bits=4"),
        ({"name": "streaming", "groups": "edges"}, "complete", "streaming complete edges"),
        ({"name": "streaming", "groups": [[0, 1, 2], [2, 3]]}, "complete", "streaming 2 groups"),
        ("streaming", "ring", "streaming ring"),
        ("streaming-diloco", "ring", "streaming-diloco all-reduce"),
    ],
)
def test_a_group_of_all_is_called_an_all_reduce(algorithm: Any, topology: str, label: str) -> None:
    assert prepare_run(EXPERIMENT | {"algorithm": algorithm, "topology": topology}).label == label


@pytest.mark.parametrize("name", STREAMING_METHODS)
@pytest.mark.long_except("streaming")
def test_the_last_merge_counts_in_time_and_bytes(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    *earlier, last = evaluate(algorithm=name)
    monkeypatch.setattr(STREAMING_METHODS[name], "ends_with_merge", False)
    *same, free = evaluate(algorithm=name)
    assert [row.seconds for row in earlier] == [row.seconds for row in same]
    assert last.test_loss == pytest.approx(free.test_loss, rel=1e-4)
    # For two blocks: summaries, distances, words of nine numbers with their checksums, and who has got them wrong.
    merged = 2 * 3 / 4 * (4 * (1 + 2 * 11) + 4 * (4 + 2) + 8 * (73 + 3) + 4 * 2)
    assert last.bytes_per_node - free.bytes_per_node == merged
    assert last.seconds - free.seconds == pytest.approx(merged / 1e6)


@pytest.mark.long
@pytest.mark.parametrize("until_s", [1.96, 5.0], ids=["has just woken", "is still down"])
def test_a_node_that_is_out_of_date_is_not_merged(until_s: float) -> None:
    clock, algorithm = {"gradient_s": 0.01, "latency_s": 0.01}, {"name": "streaming", "fragment": 20}
    down = {"crashes": [{"node": 3, "from_s": 0.02, "until_s": until_s}]}
    last = evaluate(algorithm=algorithm, clock=clock | down, duration_s=2.0, evaluate_every_s=2.0)[-1]
    *others, behind = last.node_test_loss
    assert behind > 2 * max(others)
    assert last.test_loss < 1.01 * max(others)


def test_a_run_that_survives_sees_the_numbers_in_a_message() -> None:
    """It refuses a neighbor whose decoded numbers are not finite, as with every method."""
    topology = graph("path-2")
    method = STREAMING_METHODS["streaming"](local=sgd(0.1), fragment=DIMENSION).for_topology(topology)
    values, peer = torch.full((DIMENSION,), torch.nan), peer_at(topology, 0, LAYOUTS["one block"])
    packed = CODES[16].pack(values)
    (payload,) = bundle_packets([(Head(Act.OFFER, 16), packed)], bundles=False)
    assert method.decode_payload(payload, values, peer)[0].isnan().all()
    with pytest.raises(ValueError, match="bytes are not 13 elements of 16 bits"):
        method.decode_payload((payload[0], payload[1][:-1]), values, peer)


def test_it_sees_those_of_a_last_fragment_with_fewer_scales() -> None:
    topology, x = graph("path-2"), torch.randn(900, generator=torch.Generator().manual_seed(0))
    method = STREAMING_METHODS["streaming"](local=sgd(0.1), fragment=600).for_topology(topology)
    packed = torch.zeros(CODES[16].count_bytes(600), dtype=torch.uint8)
    packed[: CODES[16].count_bytes(300)] = CODES[16].pack(x[600:])
    last, beyond = (next(bundle_packets([(Head(Act.OFFER, 16, fragment=k), packed)], bundles=False)) for k in (1, 2))
    peer = peer_at(topology, 0, LAYOUTS["one block"])
    torch.testing.assert_close(method.decode_payload(last, x, peer)[0], x[600:], rtol=0, atol=1e-3)
    with pytest.raises(ValueError, match="fragment 2 of 2"):
        method.decode_payload(beyond, x, peer)
