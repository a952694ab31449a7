"""Network interfaces of this host: their addresses, and which of them lead to other hosts."""

import fcntl
import socket
import struct
from array import array
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from decentral.errors import MissingEnvironmentError

_GET_ADDRESSES = 0x8912  # SIOCGIFCONF
_ENTRY_BYTES = 40  # of struct ifreq
_MAX_ENTRIES = 1024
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
    """Return `(interface, address)` for each address of this host, except loopback and link-local addresses.

    The list is empty on systems other than Linux.
    """
    try:
        entries = [*_list_ipv4_addresses(), *_list_ipv6_addresses()]
    except OSError:
        return []
    parsed = ((name, ip_address(address)) for name, address in entries)
    return [(name, str(address)) for name, address in parsed if not (address.is_loopback or address.is_link_local)]


def _list_ipv4_addresses() -> Iterable[tuple[str, str]]:
    buffer = array("B", bytes(_ENTRY_BYTES * _MAX_ENTRIES))
    request = struct.pack("iL", len(buffer), buffer.buffer_info()[0])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        (size,) = struct.unpack_from("i", fcntl.ioctl(probe.fileno(), _GET_ADDRESSES, request))
    for start in range(0, size, _ENTRY_BYTES):
        entry = buffer[start : start + _ENTRY_BYTES].tobytes()
        label = entry[:16].split(b"\0", 1)[0].decode()  # such as `eth0`, or `eth0:1` for a secondary address
        yield label.partition(":")[0], socket.inet_ntoa(entry[20:24])


def _list_ipv6_addresses() -> Iterable[tuple[str, str]]:
    table = Path("/proc/net/if_inet6")
    if not table.exists():
        return
    for line in table.read_text(encoding="ascii").splitlines():
        digits, *_, name = line.split()
        yield name, str(ip_address(bytes.fromhex(digits)))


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
