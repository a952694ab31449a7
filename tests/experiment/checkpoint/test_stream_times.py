"""A loaded state of streams has the times of an earlier run, whose clock may have been ahead."""

from decentral.algorithms.streaming.state import StreamsState, StreamState


def test_no_time_lies_in_the_future_and_all_keep_their_distances() -> None:
    stream = StreamState(reference=None, tags=[0, 0], turns_s=[1000.0, 1004.0], moved_s=990.0)
    state = StreamsState(staleness=[], came={}, streams={0: stream}, averaged_s=[1001.0, 1003.0])
    state.pace.meet(1, now_s=1005.0)
    for now_s in (20.0, 30.0):  # at the second, all times are past already
        state.rewind(now_s)
        assert state.pace.neighbors[1].heard_s == 20
        assert (stream.turns_s, stream.moved_s, state.averaged_s) == ([15, 19], 5, [16, 18])
