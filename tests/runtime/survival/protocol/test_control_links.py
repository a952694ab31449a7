"""An error in the membership's handler of a notice, ranks as threads."""

import threading
from queue import SimpleQueue
from threading import Barrier

import networkx as nx
import pytest

from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import Notice
from decentral.runtime.survival.protocol.rank_edge import RankEdge
from tests.runtime.survival.protocol.member_jobs import PATIENCE_S, Job, end, every_wire

pytestmark = pytest.mark.timeout(60)


@every_wire
@pytest.mark.parametrize("fails_again", [False, True])
@pytest.mark.diagonal
def test_an_error_of_the_handler_is_raised_and_ends_the_control_link_at_both_ends(
    wire: str, fails_again: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error ends an edge's heartbeats, which the user must learn. It may recur when the end itself is handled."""
    errors: SimpleQueue[BaseException | None] = SimpleQueue()
    receive = Membership.receive

    def fail_at_node_0(membership: Membership[RankEdge], edge: RankEdge, notice: Notice | None) -> None:
        if membership.node == 0 and (notice is not None or fails_again):
            raise ValueError("a defect")  # a malformed frame raises the same class, and ends a link without a word
        receive(membership, edge, notice)

    monkeypatch.setattr(Membership, "receive", fail_at_node_0)
    monkeypatch.setattr(threading, "excepthook", lambda uncaught: errors.put(uncaught.exc_value))
    job = Job(nx.path_graph(2), wire)
    together = Barrier(2)

    def live(world: World) -> bool:
        driver = job.link(world)
        assert driver.membership is not None
        has_ended = driver.membership._membership.edges[1 - world.rank].has_ended.wait(PATIENCE_S)
        end(driver, together)
        return has_ended

    assert job.run(live) == [True, True]
    error = errors.get(timeout=PATIENCE_S)
    assert error is not None
    first_error = error.__context__ if fails_again else error
    assert isinstance(first_error, ValueError)
    assert first_error.__notes__ == ["This error ends the control link to node 1, and any heartbeats over it."]
