"""Start torch's `TCPStore` behind a gate, and connect to it. By itself it answers anybody, at all addresses."""

from collections.abc import Sequence
from datetime import timedelta
from ipaddress import ip_address
from typing import NamedTuple
from weakref import finalize

from torch.distributed import TCPStore  # type: ignore[attr-defined]

from decentral.runtime.launch.rendezvous.gated_ports import find_relay, free_ports, open_port
from decentral.runtime.launch.rendezvous.store_keeper import StoreKeeper
from decentral.runtime.transport.media.interfaces import find_route, list_outward_addresses
from decentral.runtime.transport.tcp.addresses import LOOPBACK


class StoreAddress(NamedTuple):
    """The addresses of a store, as seen from this host."""

    host: str  # the address to which processes of this host connect
    listening: str | None  # the address at which the store listens, if this host starts it; None for all addresses

    @property
    def direct(self) -> str:
        """The address to which the store's own process connects. By way of a router it would be a stranger."""
        return self.listening or LOOPBACK


def locate_store(host: str, one_machine: bool) -> StoreAddress:
    """Return the address of a store that the ranks of a job know by the name or address `host`."""
    route = find_route(host)
    is_loopback = route is not None and ip_address(route.other).is_loopback
    if route is not None and route.is_local and (one_machine or not is_loopback):
        return StoreAddress(route.other, route.other)
    # The others come by another address: on Debian a host's own name is 127.0.1.1, and a router may forward to it.
    only_address = select_only_address([address for _, address in list_outward_addresses()])
    return StoreAddress(only_address if only_address and is_loopback else host, only_address)


def select_only_address(addresses: Sequence[str]) -> str | None:
    """Return the only IPv4 address in a list or, if it has none, the only IPv6 address. Return None for a choice."""
    candidates = [address for address in addresses if ":" not in address] or addresses
    return candidates[0] if len(candidates) == 1 else None


def host_store(address: StoreAddress, timeout_s: float, port: int = 0, ranks: int | None = None) -> TCPStore:
    """Start a store in this process. The store ends when its last reference is dropped.

    Args:
        port: 0 for any free port.
        ranks: number of processes to wait for, including this one; None for no waiting.
    """
    descriptor = None
    # A port in use is left to torch, which reuses a store of this process, and fails for another program.
    if (listener := open_port(address.listening, port)) is not None:
        port = listener.getsockname()[1]
        descriptor = listener.detach()
    store = TCPStore(
        address.direct,
        port,
        ranks,
        is_master=True,
        timeout=timedelta(seconds=timeout_s),
        wait_for_workers=ranks is not None,
        multi_tenant=True,
        master_listen_fd=descriptor,
    )
    finalize(store, free_ports)
    return store


def start_keeper(address: StoreAddress, port: int = 0) -> StoreKeeper | None:
    """Start a store in a separate process, or return the keeper that this process already has at `port`.

    Returns:
        The keeper, or None if the port is taken, perhaps by the script's own store.
    """
    running = StoreKeeper.by_port.get(port)
    if running is not None and running.end.alive:
        return running
    listener = open_port(address.listening, port)
    return None if listener is None else StoreKeeper(listener, address.direct, free_ports)


def connect_to_store(host: str, port: int, timeout_s: float, ranks: int | None = None) -> TCPStore:
    """Connect to a store, and wait for it if it has not started. Raises the errors of `find_relay`."""
    timeout = timedelta(seconds=timeout_s)
    relay = find_relay(host, port, timeout_s)
    if relay is None:
        return TCPStore(host, port, ranks, is_master=False, timeout=timeout)
    try:
        store = TCPStore(LOOPBACK, relay.port, ranks, is_master=False, timeout=timeout)
    except BaseException:
        relay.close()
        raise
    closing = finalize(store, relay.close)  # and no sooner, since each clone of the store connects anew
    closing.atexit = False  # the rank's exit handlers may still need the store
    return store
