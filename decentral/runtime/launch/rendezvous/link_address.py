"""Choose the network interface and the address at which gloo and NCCL listen for a rank.

Unless the user names an interface, a rank uses the address over which it has met the other ranks.
"""

import os
from typing import NamedTuple

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.errors import LostNeighborError, MissingEnvironmentError
from decentral.runtime.coordination.waits import poll
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.rendezvous.relay import ANSWER_S
from decentral.runtime.launch.rendezvous.store_rendezvous import Rendezvous, describe_interfaces, get_named_interface
from decentral.runtime.transport.media.gloo import loopback_interface
from decentral.runtime.transport.media.interfaces import (
    Route,
    find_interface,
    find_reachable,
    find_route,
    list_interface_addresses,
    list_outward_addresses,
    resolve_host,
)
from decentral.runtime.transport.store.errors import StoreError

NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"
NCCL_FAMILY_VARIABLE = "NCCL_SOCKET_FAMILY"
_ONE_HOST = "none"  # in place of an address, if no rank has come from another host


class LinkAddress(NamedTuple):
    """Where the links of a rank listen."""

    interface: str | None  # None if any interface will do
    address: str  # empty for loopback, and if it is not known


def choose_link_address(
    launched: LaunchedRank, transport: Transport, rendezvous: Rendezvous, met_at: str | None = None
) -> LinkAddress:
    """Return the interface and address at which the other ranks reach this rank. All ranks call this together.

    The address is the one over which this rank has met the others. The first address of the interface replaces it in
    two cases: it is not on the interface that the user has named, or it is an IPv6 address while another rank uses
    IPv4.

    Args:
        met_at: the address over which this rank has met the others, if its endpoint knows it; empty for loopback. With
            None it is found from the route to the store.

    Raises:
        LostNeighborError: another rank did not take part.
        MissingEnvironmentError: several interfaces might lead to the other hosts.
    """
    named_interface = get_named_interface(transport)
    if launched.one_machine and not named_interface:
        return LinkAddress(None, "")
    store = PrefixStore("interfaces", rendezvous.store)
    rank_count = launched.size - len(transport.vacant)
    try:
        if met_at is None:
            route = _find_route_to_store(rendezvous.host, launched.port)
            met_at = _find_rendezvous_address(launched, store, route, rank_count)
        interface = named_interface or _choose_interface(launched.rank, met_at or _ONE_HOST)
        addresses = list_interface_addresses(interface)
        first_address = next(iter(addresses), "")
        address = met_at if met_at in addresses else first_address
        may_keep = _agree_on_family(store, address, rank_count, transport.connect_timeout_s)
        return LinkAddress(interface, address if may_keep else first_address)
    except StoreError as error:
        raise LostNeighborError(
            f"node {launched.rank} timed out waiting for the other nodes' addresses at the start; check that all ranks "
            "are running"
        ) from error


def _find_route_to_store(host: str, port: int | None) -> Route | None:
    """Return the route to the job's store. Of several addresses of `host`, the first that answers is taken."""
    route = find_route(host)
    if route is None or route.is_local or port is None:
        return route
    return find_route(find_reachable(resolve_host(host) or [host], port, ANSWER_S))


def _find_rendezvous_address(launched: LaunchedRank, store: Store, route: Route | None, rank_count: int) -> str:
    """Return the address over which this host has met the others, or `_ONE_HOST`.

    Ranks on the store's own host cannot see it themselves, so a rank of another host tells them the address at which it
    found the store.
    """
    if route is not None and not route.is_local:
        store.compare_set("address", "", route.other)
        return route.own
    if store.add("local ranks", 1) == rank_count:
        store.compare_set("address", "", _ONE_HOST)
    return _ONE_HOST if launched.one_machine else str(store.get("address").decode())


def _choose_interface(rank: int, address: str) -> str | None:
    """Return the interface that has `address`, or else the only interface that leads to other hosts."""
    if address == _ONE_HOST:
        return loopback_interface()
    if (interface := find_interface(address)) is not None:
        return interface
    # The address is that of a router which forwards to this host, or the system is not Linux.
    candidates = {name for name, _ in list_outward_addresses()}
    if len(candidates) > 1:
        raise MissingEnvironmentError(
            f"rank {rank} cannot tell which network leads to the other hosts; {describe_interfaces()}"
        )
    return next(iter(candidates), None)


def _agree_on_family(store: Store, address: str, rank_count: int, timeout_s: float) -> bool:
    """Return whether a rank may keep its address. gloo cannot link IPv6 with IPv4, so all must have IPv6 to use it."""
    if ":" not in address:
        store.set("has IPv4", "1")
        return True
    store.add("ranks with IPv6", 1)
    if not poll(lambda: store.check(["has IPv4"]) or store.add("ranks with IPv6", 0) >= rank_count, timeout_s):
        raise StoreError("wait timeout")
    return not store.check(["has IPv4"])


def select_nccl_interface(interface: str, address: str) -> None:
    """Make NCCL use an interface, and IPv6 if the links' address is of that family, unless the user has set them."""
    os.environ.setdefault(NCCL_VARIABLE, f"={interface}")
    if ":" in address:
        os.environ.setdefault(NCCL_FAMILY_VARIABLE, "AF_INET6")
