"""Who stops when, if nodes have their own pace. `test_stop.py` has what all stops share."""

from decentral.runtime.coordination.asynchronous_stop import AsynchronousStop, Post, may_stop
from decentral.runtime.coordination.waits import poll
from tests.runtime.coordination.ranks import PATIENCE_S, coordinate


def test_a_node_stops_although_another_stands_still() -> None:
    with coordinate(3) as coordinations:
        asking, other, _ = (AsynchronousStop(coordination, "loop") for coordination in coordinations)
        asking.request(5)
        assert asking.is_due(5)
        assert poll(lambda: other.is_due(9), PATIENCE_S)


def test_slow_nodes_stop_first() -> None:
    fast = Post(step_s=0.1)
    slow = Post(step_s=1.0)
    assert may_stop(1.0, [fast, slow])
    assert not may_stop(0.1, [fast, slow])
    assert may_stop(0.1, [fast, slow._replace(has_stopped=True)])
    assert not may_stop(1.0, [Post()]), "a node that has not answered may stand still"


def test_in_order_nodes_step_on_until_a_silent_one_has_stopped_or_is_gone() -> None:
    living = dict.fromkeys(range(3), 0)
    with coordinate(3, living.copy) as coordinations:
        asking, done, _ = (AsynchronousStop(rank, "segment", slowest_first=True) for rank in coordinations)
        done.report_stopped()  # before any request
        asking.request(5)
        assert not poll(lambda: asking.is_due(5), 0.05)
        del living[2]
        assert poll(lambda: asking.is_due(5), PATIENCE_S)
