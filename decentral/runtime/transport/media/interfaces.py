"""Network interfaces of this host: their addresses, and which of them lead to other hosts."""

import socket
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from decentral.errors import MissingEnvironmentError

_ANY_PORT = 9  # looking up a name or a route needs a port, but nothing is sent to it
_DEVICES = Path("/sys/class/net")


class Route(NamedTuple):
    """This host's address and the other host's address, as a packet between them would carry them."""

    own: str
    other: str

    @property
    def is_local(self) -> bool:
        """Whether the other end is on this host."""
        return self.own == self.other or ip_address(self.own).is_loopback


def find_route(host: str) -> Route | None:
    """Return the addresses with which this host would send to `host`; None if it has no route. Nothing is sent."""
    try:
        candidates = socket.getaddrinfo(host, _ANY_PORT, type=socket.SOCK_DGRAM)
    except OSError:
        return None
    for family, kind, protocol, _, address in candidates:
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.connect(address)
                route = Route(str(probe.getsockname()[0]), str(probe.getpeername()[0]))
        except OSError:
            continue
        # If the target is a secondary address of this host, Linux reports the primary address as the source.
        return route if find_interface(route.other) is None else Route(route.other, route.other)
    return None


def resolve_host(host: str) -> list[str]:
    """Return the addresses of a host's name, in the order in which the system prefers them; none if it is unknown."""
    try:
        entries = socket.getaddrinfo(host, _ANY_PORT, type=socket.SOCK_DGRAM)
    except OSError:
        return []
    return list(dict.fromkeys(str(address[0]) for *_, address in entries))


def list_addresses() -> list[tuple[str, str]]:
    """Return `(interface, address)` for each address of this host, except loopback and link-local ones; IPv4 first."""
    import psutil  # the command line imports this module, and should start fast

    try:
        interfaces = psutil.net_if_addrs()
    except OSError:  # as in a service that may not open netlink sockets
        return []
    parsed = (
        (label.partition(":")[0], ip_address(entry.address))  # a secondary address has a label such as `eth0:1`
        for family in (socket.AF_INET, socket.AF_INET6)
        for label, entries in interfaces.items()
        for entry in entries
        if entry.family == family
    )
    return [(name, str(address)) for name, address in parsed if not (address.is_loopback or address.is_link_local)]


def check_interface(interface: str) -> None:
    """Raise MissingEnvironmentError if this host has no network interface of this name."""
    known = [name for _, name in socket.if_nameindex()]
    if interface not in known:
        raise MissingEnvironmentError(f"no network interface {interface!r}; this machine has {', '.join(known)}")


def find_interface(address: str) -> str | None:
    """Return the name of this host's interface that has the address; None if no interface has it."""
    return next((name for name, candidate in list_addresses() if candidate == address), None)


def list_interface_addresses(interface: str | None) -> list[str]:
    """Return the addresses of an interface; gloo takes the first one if it is given only the interface's name.

    Loopback and link-local addresses are left out. So the list is empty for `lo`, as for None or an unknown name.
    """
    return [address for name, address in list_addresses() if name == interface]


def list_local_bridges() -> list[str]:
    """Return the bridges that join only containers and virtual machines of this host, such as docker0.

    Such a bridge often has the same address on every host, so its address must not be offered to other hosts.
    """
    bridges = [folder.parent for folder in _DEVICES.glob("*/bridge")]
    return sorted(bridge.name for bridge in bridges if not any(map(_leaves_host, bridge.glob("brif/*"))))


def _leaves_host(port: Path) -> bool:
    """Return whether a bridge's port is a network card, or built on another interface, as a VLAN or a bond is."""
    device = _DEVICES / port.name
    return (device / "device").exists() or any(device.glob("lower_*"))


def find_reachable(hosts: Sequence[str], port: int, timeout_s: float) -> str:
    """Choose among the addresses `hosts` of one other host: the first that accepts a connection at `port`.

    Addresses that this host has too are left out, unless there are no others. If only one is left, it is returned
    without a test. If none accepts, the first is returned, so the result may be unreachable. All tests share
    `timeout_s`.
    """
    our_addresses = {address for _, address in list_addresses()}
    # An address that both hosts have would lead back to this host.
    candidates = [host for host in hosts if host not in our_addresses] or [*hosts]
    if len(candidates) > 1:
        for host in candidates:
            with suppress(OSError), socket.create_connection((host, port), timeout_s / len(candidates)):
                return host
    return candidates[0]


def list_outward_addresses() -> list[tuple[str, str]]:
    """Return the interfaces and addresses at which other hosts may reach this one."""
    bridges = list_local_bridges()
    return [(name, address) for name, address in list_addresses() if name not in bridges]
