"""Start torch's `TCPStore` so that it listens at only one address, and connect to it. By itself it listens at all."""

import errno
import socket
from collections.abc import Sequence
from datetime import timedelta
from ipaddress import ip_address
from typing import NamedTuple

from torch.distributed import TCPStore  # type: ignore[attr-defined]

from decentral.runtime.transport.media.interfaces import find_route, list_outward_addresses

ANSWER_S = 5.0
"""Seconds within which a running store accepts a connection."""


class StoreAddress(NamedTuple):
    """The addresses of a store, as seen from this host."""

    host: str  # the address to which processes of this host connect
    listening: str | None  # the address at which the store listens, if this host starts it; None for all addresses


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
    if address.listening is not None:
        family = socket.AF_INET6 if ":" in address.listening else socket.AF_INET
        try:
            listener = socket.create_server((address.listening, port), family=family, backlog=socket.SOMAXCONN)
            port = listener.getsockname()[1]
            descriptor = listener.detach()
        except OSError as error:
            # A port in use is left to torch, which reuses a store of this process, and fails for another program.
            if error.errno != errno.EADDRINUSE:
                raise
    return TCPStore(
        address.listening or address.host,
        port,
        ranks,
        is_master=True,
        timeout=timedelta(seconds=timeout_s),
        wait_for_workers=ranks is not None,
        multi_tenant=True,
        master_listen_fd=descriptor,
    )


def connect_to_store(host: str, port: int, timeout_s: float, ranks: int | None = None) -> TCPStore:
    """Connect to a store, and wait for it if it has not started."""
    return TCPStore(host, port, ranks, is_master=False, timeout=timedelta(seconds=timeout_s))
