"""The waits for a link over gloo end with its connection, also for a frame that is half sent."""

import gc
import threading
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from time import sleep
from typing import Any

import pytest
import torch
from torch.distributed import HashStore

from decentral.patches import gloo_waits
from decentral.patches.gloo_groups import abort_gloo_group
from decentral.runtime.transport.links import CLOSED, FOR_EVER_S, BrokenLinkError
from decentral.runtime.transport.media.gloo import GlooLink, create_gloo_device
from decentral.runtime.transport.store.timed_store import resolve_future

LARGE = 1 << 27
WATCHED = LARGE // 16
"""The byte whose arrival shows that a frame is on its way; memory that no byte reaches is never touched."""
SENDER, RECEIVER = 0, 1

every_end = pytest.mark.parametrize("end", [SENDER, RECEIVER], ids=["sender", "receiver"])


def connect() -> list[GlooLink]:
    store = HashStore()
    # One thread then sends and receives in turn. With two, a receiver that never runs dry would hold off its abort.
    device = create_gloo_device(None, True)
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(lambda end: GlooLink(store, end, device, 60.0), (SENDER, RECEIVER)))


def break_off_frame(end: int, event: str) -> BaseException | None:
    """Return the error of an end's wait for a frame; None if the frame was faster than the event."""
    links, outcome = connect(), Future[Any]()
    leaving, arriving = (torch.empty(LARGE, dtype=torch.uint8) for _ in range(2))
    leaving[WATCHED], arriving[WATCHED] = 1, 0
    links[RECEIVER]._buffers.release(arriving)
    finishes = (
        links[SENDER].start_exchange(leaving, 0, False),
        links[RECEIVER].start_exchange(None, LARGE, False),
    )
    waiter = threading.Thread(target=resolve_future, args=(outcome, partial(finishes[end], FOR_EVER_S)), daemon=True)
    if event != "has died":
        waiter.start()
    while not arriving[WATCHED]:
        sleep(0.001)
    abort_gloo_group(links[1 - end]._group)
    if event == "has died":
        waiter.start()
    assert wait([outcome], 20).done
    for link in links:
        link.close()
    return outcome.exception()


def find_error(end: int, event: str) -> BaseException | None:
    return next(filter(None, (break_off_frame(end, event) for _ in range(20))), None)


@pytest.mark.parametrize("event", ["dies", "has died"])
@every_end
def test_the_wait_for_half_a_frame_ends_with_the_neighbor(end: int, event: str) -> None:
    error = find_error(end, event)
    assert isinstance(error, BrokenLinkError)
    assert str(error) == CLOSED


def test_a_frame_that_has_arrived_is_read_after_the_connection_has_ended() -> None:
    sender, receiver = connect()
    frames = [torch.full((100,), content, dtype=torch.uint8) for content in (1, 2)]
    sends = [sender.start_exchange(frame, 0, False) for frame in frames]
    first, second, third = (receiver.start_exchange(None, 100, False) for _ in range(3))
    for finish in (*sends, second):
        finish(20.0)
    abort_gloo_group(sender._group)
    with pytest.raises(BrokenLinkError, match=CLOSED):
        third(20.0)
    assert torch.equal(first(FOR_EVER_S), frames[0])


def test_no_thread_outlives_a_link_that_is_closed_or_forgotten() -> None:
    before = set(threading.enumerate())
    links = connect()
    watching = [thread for thread in {*threading.enumerate()} - before if thread.name == "gloo watch"]
    assert len(watching) == 2
    links.pop().close()
    links.clear()
    gc.collect()
    assert not any(thread.is_alive() for thread in watching)


def test_a_torch_whose_waits_cannot_be_aborted_is_reported_and_works(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gloo_waits, "_load_abort_methods", dict)
    with pytest.warns(UserWarning, match="in the middle of a message"):
        sender, receiver = connect()
    frame = torch.ones(100, dtype=torch.uint8)
    sent = sender.start_exchange(frame, 0, False)
    assert torch.equal(receiver.start_exchange(None, 100, False)(20.0), frame)
    sent(20.0)
