"""What `wrap` tells of a graph that it is given."""

import warnings

import networkx as nx
import numpy as np
import pytest
from torch.distributed.constants import default_pg_timeout

from decentral.algorithms.gossip.dsgd import DSGD
from decentral.errors import Notice
from decentral.integrations.loop.arguments.settings import resolve_topology, resolve_transport
from tests.algorithms.contract.runs import sgd


def test_only_rank_0_tells_that_weights_are_left_aside(monkeypatch: pytest.MonkeyPatch) -> None:
    graph = nx.Graph([(0, 1, {"weight": 0.2}), (1, 2, {"weight": 0.1})])
    algorithm = DSGD(local=sgd(0.1))
    for name, value in {"WORLD_SIZE": "3", "MASTER_ADDR": "localhost", "MASTER_PORT": "1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("RANK", "0")
    with pytest.warns(
        Notice, match='the edges\' weights are not used; use topology={"name": ..., "weights": "given"} to apply'
    ):
        resolve_topology(graph, 3, algorithm)
    monkeypatch.setenv("RANK", "1")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        resolve_topology(graph, 3, algorithm)
        resolve_topology({"name": graph, "weights": "given"}, 3, algorithm)


def test_a_matrix_of_the_users_own_mixes_as_it_is_written() -> None:
    w = np.array([[0.8, 0.2, 0.0], [0.2, 0.7, 0.1], [0.0, 0.1, 0.9]])
    given = {"name": nx.from_numpy_array(w), "weights": "given"}
    mixing = resolve_topology(given, 3, DSGD(local=sgd(0.1))).schedule.matrix(0)
    np.testing.assert_allclose(mixing.to_dense() @ [0, 1, 2], [0.2, 0.9, 1.9])


def test_ranks_of_a_loop_wait_as_long_as_those_of_torch() -> None:
    """Rank 0 may validate or save for minutes."""
    section = resolve_transport(None)
    assert section.timeout_s == section.connect_timeout_s == default_pg_timeout.total_seconds()
    assert resolve_transport({"timeout_s": 5}, connect_timeout_s=7).timeout_s == 5
