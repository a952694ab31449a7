"""Host stores at one address of this host, and connect to them. By itself torch listens at all addresses."""

import errno
import socket
from collections.abc import Sequence
from datetime import timedelta
from ipaddress import ip_address
from typing import NamedTuple

from torch.distributed import TCPStore  # type: ignore[attr-defined]

from decentral.runtime.transport.media.interfaces import find_route, list_outward_addresses

ANSWER_S = 5.0
"""Seconds in which a store that runs accepts a connection."""


class StoreAddress(NamedTuple):
    """Where processes of this host find a store, and where it listens if it is on this host: None for everywhere."""

    host: str
    listening: str | None


def locate_store(host: str, one_machine: bool) -> StoreAddress:
    """Return the address of a store that the ranks of a job know by the name or address `host`."""
    route = find_route(host)
    is_loopback = route is not None and ip_address(route.other).is_loopback
    if route is not None and route.is_local and (one_machine or not is_loopback):
        return StoreAddress(route.other, route.other)
    # The others come by another address: on Debian a host's own name is 127.0.1.1, and a router may forward to it.
    only = select_only_address([address for _, address in list_outward_addresses()])
    return StoreAddress(only if only and is_loopback else host, only)


def select_only_address(addresses: Sequence[str]) -> str | None:
    """Return the only IPv4 address, or without any the only other one; None if there is a choice."""
    found = [address for address in addresses if ":" not in address] or addresses
    return found[0] if len(found) == 1 else None


def host_store(address: StoreAddress, timeout_s: float, port: int = 0, ranks: int | None = None) -> TCPStore:
    """Start a store, which ends with its last reference.

    Args:
        port: a free one by default.
        ranks: number of processes to wait for, this one among them.
    """
    descriptor = None
    if address.listening is not None:
        family = socket.AF_INET6 if ":" in address.listening else socket.AF_INET
        try:
            listener = socket.create_server((address.listening, port), family=family, backlog=socket.SOMAXCONN)
            port, descriptor = listener.getsockname()[1], listener.detach()
        except OSError as error:
            if error.errno != errno.EADDRINUSE:  # torch shares a store of this process, and reports another program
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
