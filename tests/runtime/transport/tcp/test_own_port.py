"""A port that nobody refers to any more closes by itself."""

from threading import Event, Thread

from torch.distributed import HashStore

from decentral.runtime.transport.tcp.addresses import LOOPBACK, Place
from decentral.runtime.transport.tcp.event_loop import get_loop
from decentral.runtime.transport.tcp.own_port import OwnPort
from tests.runtime.transport.tcp.endpoints import PATIENCE_S


def test_the_thread_that_collects_a_port_does_not_wait_for_the_loop() -> None:
    """The collector may run under a future's lock, for which the loop waits."""
    ports = [OwnPort(Place(LOOPBACK), HashStore())]
    ports[0].listen(lambda _: None)
    may_go_on = Event()
    get_loop().call_soon_threadsafe(may_go_on.wait)
    collector = Thread(target=ports.clear)
    try:
        collector.start()
        collector.join(PATIENCE_S)
        assert not collector.is_alive()
    finally:
        may_go_on.set()
