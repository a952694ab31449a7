"""Every asynchronous method over real links, ranks as threads: nobody is stuck, nothing is lost, nobody waits for the
slow one who is not told to.
"""

from threading import Event
from time import sleep
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.algorithms import ASYNCHRONOUS_METHODS
from decentral.interface.peer import LossAndGradient
from decentral.primitives.weighted_sum import warm_up
from decentral.runtime.launch.world import World
from decentral.topology.topology import Topology
from tests.algorithms.contract.asynchronous_cases import CONSERVING, method
from tests.algorithms.contract.free_runs import Steps
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import DIMENSION, LAYOUTS, flat, graph, pushing
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.contract.runs import peer_at
from tests.algorithms.contract.stepped_rank import build_rank

pytestmark = pytest.mark.timeout(60)

WAITING: dict[str, dict[str, Any]] = {"swift": {}, "swift max_delay": {"max_delay": 1}}
CASES = {**CONSERVING, **WAITING}
NODES, SLOW, ROUNDS = 4, 1, 6
PATIENCE_S = 30.0


def test_every_method_is_tried() -> None:
    assert {which.split()[0] for which in CASES} == {*ASYNCHRONOUS_METHODS}


def gossiped(which: str, starts: Matrix, rounds: int, wire: str) -> list[tuple[Tensor, float, list[int]]]:
    """Of each node: its model after nothing but gossip, its weight in sums, and the others' steps when it was through.

    A node of the path is slow; unless the method waits for it, its last step lasts until the others are through.
    """
    name, made = which.split()[0], [0] * NODES
    through = {node: Event() for node in range(NODES) if node != SLOW}
    topology: Topology = pushing(graph("path-4"))[0] if name == "async-gradient-push" else graph("path-4")

    def work(world: World) -> tuple[Tensor, float, list[int]]:
        (still,) = {*flat(NODES)}

        def gradient(at: Tensor) -> LossAndGradient:
            sleep(0.01 if world.rank == SLOW else 0.001)
            if world.rank == SLOW and made[SLOW] == rounds - 1 and "max_delay" not in which:
                assert all(event.wait(PATIENCE_S) for event in through.values())
            made[world.rank] += 1
            return still(at)

        driver = build_rank(world, topology, gradient, run=1, epoch=0, waits=False)
        algorithm = method(name, **CASES[which])
        peers = [peer_at(topology, node, LAYOUTS["one block"]) for node in range(NODES)]
        states = [algorithm.init(torch.from_numpy(np.array(starts[peer.node])), peer) for peer in peers]
        run = Steps(algorithm, peers, states, rounds, float("inf"))
        run.models, run.seconds = [[] for _ in states], [[] for _ in states]
        then = list[int]()
        serve = run.serve

        def served(node: int) -> Any:
            then.extend(made)
            if node != SLOW:
                through[node].set()
            return serve(node)

        run.serve = served  # type: ignore[method-assign]
        try:
            driver.run_asynchronous(run)
        except BaseException:
            driver._failed = True
            raise
        finally:
            driver.close()
        state = states[world.rank]
        assert len(run.seconds[world.rank]) == rounds
        return state.x, float(getattr(state, "weight", 1.0)), then

    return on_ranks(NODES, work, wire=wire)


@pytest.mark.parametrize("wire", ["gloo", "shared-memory"])
@pytest.mark.parametrize("which", CASES)
@pytest.mark.long_except("ad-psgd max_delay-shared-memory", "async-gradient-push-gloo", "swift-shared-memory")
def test_a_run_on_links_ends_and_loses_nothing(which: str, wire: str) -> None:
    warm_up(torch.float64)
    starts = np.random.default_rng(5).standard_normal((NODES, DIMENSION))
    found = gossiped(which, starts, ROUNDS, wire)
    final = torch.stack([x for x, _, _ in found]).numpy()
    spread, before = np.ptp(final, axis=0).max(), np.ptp(starts, axis=0).max()
    assert spread <= before  # equal if a busy machine lets a node end before others have sent
    if which in CONSERVING:
        weights = np.array([weight for _, weight, _ in found])
        assert weights.sum() == pytest.approx(NODES, rel=1e-12)
        np.testing.assert_allclose(weights @ final, starts.sum(0), rtol=0, atol=1e-11 * NODES)
    if "max_delay" not in which:
        for node, (_, _, then) in enumerate(found):
            assert node == SLOW or then[SLOW] < ROUNDS  # who is fast was through before
