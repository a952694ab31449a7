"""Draws of nodes, traces of their availability, and the mixing weights among those that are present."""

from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.topology.participation import ParticipationSchedule, read_trace, restrict_row
from decentral.topology.topology import Topology
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import dense, graph, pushing, shipped
from tests.support.combinations import for_each_row


def restrict(topology: Topology, *present: int) -> Matrix:
    W = np.zeros((topology.nodes,) * 2)
    for node in range(topology.nodes):
        weights = restrict_row(topology.schedule.matrix(0), node, frozenset(present)).weights
        W[node, [*weights]] = [*weights.values()]
    return W


def test_draws_are_uniform_and_depend_on_seed_and_round_alone() -> None:
    one, again, other = (ParticipationSchedule((tuple(range(10)),), 3, 2, seed) for seed in (0, 0, 1))
    draws = [one.select(round) for round in range(1000)]
    assert draws[::2] == draws[1::2]
    assert {len(draw) for draw in draws} == {3}
    assert draws[:20] == [again.select(round) for round in reversed(range(20))][::-1]
    assert draws[:20] != [other.select(round) for round in range(20)]
    counts = Counter(node for draw in draws[::2] for node in draw)
    assert all(115 < counts[node] < 185 for node in range(10))


def test_nodes_are_drawn_among_the_available_ones(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("# by hour\na;b;c;d\n1;1;0;1\n0;0;1;0\n0;0;0;0\n", encoding="utf-16")
    draws = ParticipationSchedule(read_trace(tmp_path / "t.csv", 4), 2)
    found = [{tuple(sorted(draws.select(round))) for round in range(first, 60, 3)} for first in range(3)]
    assert found == [{(0, 1), (0, 3), (1, 3)}, {(2,)}, {()}]


@for_each_row(
    ("text", "message"),
    [
        ("1 0 1\n1 0", "line 2: found 2 columns"),
        ("1,0,0.5", "line 1: found '0.5'"),
        ("0,0,0", "no node that is ever available"),
        ("", "no node that is ever available"),
        ('1,"0,1', "cannot be read"),
    ],
)
def test_a_wrong_trace_is_refused(text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text(text)
    with pytest.raises(ConfigError, match=message):
        read_trace(tmp_path / "t.csv", 3)


def test_on_a_complete_graph_the_present_nodes_take_their_mean() -> None:
    expected = np.eye(8)
    expected[np.ix_([1, 4, 6], [1, 4, 6])] = 1 / 3
    np.testing.assert_allclose(restrict(graph("complete-8"), 1, 4, 6), expected)


def test_weights_keep_the_mean_and_leave_absent_nodes_alone() -> None:
    uneven = graph("social-15")
    for topology in (uneven, pushing(uneven)[0], shipped("florentine", 15, schedule="matchings")):
        assert (restrict(topology, *range(15)) == dense(topology)).all()
        W = restrict(topology, *range(9))
        np.testing.assert_allclose(W.sum(axis=0), 1)
        assert W.min() >= 0
        assert (W[9:] == np.eye(15)[9:]).all()
        assert ((W > 0) == (dense(topology) > 0))[:9, :9].all()
        assert (W == W.T).all() == (topology.schedule.kind == "symmetric")
