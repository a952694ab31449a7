"""Where an endpoint listens, and the addresses that it tells others to dial.

An endpoint is a process's listening TCP port with its TLS sessions; see `endpoint.py`. Ranks and supervisors choose a
`Place` when they start, mostly with `Place.read`, and give it to their `Endpoint`.
"""

import errno
import os
import re
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from typing import NamedTuple
from urllib.parse import urlsplit

from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.runtime.transport.forks import close_in_forks
from decentral.runtime.transport.media.interfaces import list_interface_addresses, list_outward_addresses

PORT_VARIABLE = "DECENTRAL_PORT"
"""Variable with the port at which this host listens; further ranks of the host take the following ports."""
ADDRESS_VARIABLE = "DECENTRAL_ADDRESS"
"""Variable with `HOST` or `HOST:PORT`, which other hosts dial in place of this host's own addresses."""
LOOPBACK = "127.0.0.1"
_MOST_ADDRESSES = 6
_HOST_AND_PORT = re.compile(r"[\w.%:\[\]-]+(?<!:)")  # and no other part of a URL
_PORTS = range(1, 1 << 16)


class Address(NamedTuple):
    """A host's name or address, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> "Address | None":
        """Read `HOST:PORT`, `[IPV6]:PORT` or a host alone, whose port is then 0; return None for anything else."""
        text = text.strip()
        with suppress(ValueError):
            return cls(str(ip_address(text)), 0)  # a URL has no IPv6 address without brackets
        try:
            url = urlsplit(f"//{text}")
            host, port = url.hostname, url.port
        except ValueError:
            return None
        if not host or port == 0 or not _HOST_AND_PORT.fullmatch(text):
            return None
        return cls(host, port or 0)


def _parse_port(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdecimal() and int(text) in _PORTS else None


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address or `localhost`; no name is resolved."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def read_host(socket_address: tuple[str, ...]) -> str:
    """Return the IP address in a socket's address; an IPv4 address that is mapped into IPv6 is returned as IPv4."""
    address = ip_address(socket_address[0])
    return str(address.ipv4_mapped or address) if isinstance(address, IPv6Address) else str(address)


@dataclass(frozen=True)
class Place:
    """Where an endpoint listens, and how it is known to others.

    Args:
        loopback: the only address to listen at, if no other host is to connect; empty for all addresses.
        port: the port to listen at; 0 for any free port.
        needs_port: whether it is an error if `port` is taken; otherwise a free port is used.
        announced: if given, the only address that others are told; its port 0 stands for the port listened at.
        interface: if given, the only network interface that links may use.
        known_as: a name or address by which other hosts know this host, such as MASTER_ADDR on rank 0. Others are told
            it in addition to the host's own addresses, unless `announced`, `loopback` or `interface` is given.
    """

    loopback: str = ""
    port: int = 0
    needs_port: bool = False
    announced: Address | None = None
    interface: str = ""
    known_as: str = ""

    @classmethod
    def read(
        cls, loopback: str, interface: str = "", local_rank: int | None = None, port: int = 0, known_as: str = ""
    ) -> "Place":
        """Return the place of this process, with the settings of DECENTRAL_PORT and DECENTRAL_ADDRESS.

        Args:
            loopback: as in the class; ignored if a variable is set, or if `interface` has an address.
            local_rank: this process's rank on its host, which is added to the variables' ports.
            port: the port to take if it is free, unless DECENTRAL_PORT is set.

        Raises:
            ConfigError: a variable is invalid.
        """
        offset = local_rank or 0
        fixed_port = os.environ.get(PORT_VARIABLE, "").strip()
        if fixed_port:
            if _parse_port(fixed_port) is None or int(fixed_port) + offset not in _PORTS:
                raise ConfigError(f"found {PORT_VARIABLE}={fixed_port!r}; required: a port from 1 to {65535 - offset}")
            port = int(fixed_port) + offset
        announced = None
        if text := os.environ.get(ADDRESS_VARIABLE):
            announced = Address.parse(text)
            if announced is None:
                raise ConfigError(
                    f"found {ADDRESS_VARIABLE}={text!r}; required: HOST or HOST:PORT, the address to which other hosts "
                    "connect"
                )
            if announced.port:
                announced = Address(announced.host, announced.port + offset)
        is_open = bool(fixed_port or announced or (interface and list_interface_addresses(interface)))
        return cls("" if is_open else loopback, port, bool(fixed_port), announced, interface, known_as)

    def open_socket(self) -> socket.socket:
        """Return a listening socket.

        Raises:
            MissingEnvironmentError: the required port is taken or forbidden.
        """
        try:
            return self._bind(self.port)
        except OSError as error:
            if self.port and not self.needs_port:
                return self._bind(0)
            # Without DECENTRAL_PORT, the only port that is required is MASTER_PORT, where the others meet rank 0.
            variable = PORT_VARIABLE if os.environ.get(PORT_VARIABLE) else "MASTER_PORT"
            problem = f"this process cannot listen on port {self.port} ({error.strerror})"
            if error.errno == errno.EADDRINUSE:
                problem = f"another program on this host uses port {self.port}"
            raise MissingEnvironmentError(f"{problem}; set {variable} to a free port") from error

    def _bind(self, port: int) -> socket.socket:
        is_dual = not self.loopback and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual or ":" in self.loopback else socket.AF_INET
        address = self.loopback, port
        listener = socket.create_server(address, family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=is_dual)
        listener.setblocking(False)
        return close_in_forks(listener)

    def allows(self, own_host: str) -> bool:
        """Return whether links may use a connection whose local address is `own_host`."""
        return not self.interface or is_loopback(own_host) or own_host in list_interface_addresses(self.interface)

    def list_addresses(self, port: int, learned: Iterable[Address]) -> list[Address]:
        """Return the addresses that other endpoints should dial, the most promising first.

        Args:
            port: the port at which the endpoint listens.
            learned: addresses of this endpoint in its latest sessions, as either end has seen them.
        """
        if self.announced is not None:
            return [Address(self.announced.host, self.announced.port or port)]
        if self.loopback:
            return [Address(self.loopback, port)]
        if self.interface:
            hosts = list_interface_addresses(self.interface)
        else:
            hosts = [host for _, host in list_outward_addresses()]
            if self.known_as:
                hosts.insert(0, self.known_as)
        candidates = [*learned, *(Address(host, port) for host in hosts)]
        outward = [address for address in dict.fromkeys(candidates) if not is_loopback(address.host)]
        return outward[:_MOST_ADDRESSES] or [Address(LOOPBACK, port)]
