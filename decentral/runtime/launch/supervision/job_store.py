"""Connects a process to a job that survives failures: through one port, with a replica of the job's store.

Each supervisor has a `JobStore`, which outlives its ranks; a rank without a supervisor has its own. The first
`JobStore` begins the job. The others join through any member that runs, so no particular host is needed after the
start.
"""

import atexit
import os
from collections.abc import Iterable
from dataclasses import replace
from secrets import token_hex

from decentral.errors import ConfigError
from decentral.runtime.launch.supervision.script_store import ScriptStore
from decentral.runtime.launch.supervision.status_service import serve_status
from decentral.runtime.launch.supervision.supervisor_socket import SOCKET_VARIABLE, RankServer
from decentral.runtime.transport.authentication import SECRET_VARIABLE
from decentral.runtime.transport.media.interfaces import list_addresses
from decentral.runtime.transport.store.mesh import Mesh
from decentral.runtime.transport.store.replicated_store import ReplicatedStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Address, Place, is_loopback
from decentral.runtime.transport.tcp.calls import Calls
from decentral.runtime.transport.tcp.endpoint import Endpoint, WrongSecretError, describe_failure

_ADDRESSES_PER_ENDPOINT = 2


class JobStore:
    """An endpoint with its replica of the store. It belongs to no job until `begin` or `join` is called.

    Args:
        place: where the endpoint listens.
        timeout_s: how long the store waits for a key.

    Attributes:
        store: the job's store, served from this process's replica.
        calls: lets nodes call each other through the endpoint.
        is_first: whether this process has begun the job.
        follows_another: whether the launcher has started all ranks before, so that this job follows an earlier one.

    Raises:
        MissingEnvironmentError: the port cannot be opened.
    """

    def __init__(self, place: Place, timeout_s: float) -> None:
        self.endpoint = Endpoint(place)
        self.calls = Calls(self.endpoint)
        self.mesh = Mesh(self.endpoint)
        self.store = ReplicatedStore(self.mesh, timeout_s)
        self.is_first = False
        self.follows_another = False
        self._timeout_s = timeout_s
        self._joined_at: Address | None = None
        self._rank_server: RankServer | None = None
        self._script_store: ScriptStore | None = None
        serve_status(self.endpoint, self.store)
        atexit.register(self.close)  # so that the others get this process's last writes

    @classmethod
    def keep(cls, interface: str, timeout_s: float) -> "JobStore":
        """Begin a job on this machine; other hosts can join it if an interface or a port is named."""
        job = cls(Place.read(LOOPBACK, interface), timeout_s)
        job.begin()
        return job

    @classmethod
    def find(cls, address: Address, interface: str, timeout_s: float) -> "JobStore":
        """Join the running job that has a member at an address, and listen at the same port if it is free.

        Raises:
            ConfigError: the job has another secret.
            ConnectionError: no job answers there.
        """
        host, port = address
        place = Place.read(LOOPBACK, interface) if is_loopback(host) else Place.read("", interface, port=port)
        job = cls(place, timeout_s)
        try:
            job.join([address], "this process")
        except BaseException:
            job.close()
            raise
        return job

    def begin(self) -> None:
        """Make this the first endpoint of a new job."""
        self.is_first = True
        self.mesh.begin_job(token_hex(16))

    def join(self, addresses: Iterable[Address], who: str, peer: str = "") -> None:
        """Join the job through the first of `addresses` that answers.

        Args:
            who: names this process in errors.
            peer: if given, only the endpoint with this id is accepted.

        Raises:
            ConfigError: the job has another secret.
            ConnectionError: no address answers; the message lists the addresses.
        """
        failures: list[tuple[Address, OSError]] = []
        for address in addresses:
            try:
                self.mesh.join(address, peer)
            except OSError as error:
                failures.append((address, error))
            else:
                self._joined_at = address
                return
        for _, failure in failures:
            if isinstance(failure, WrongSecretError):
                raise ConfigError(f"{who} is refused: it has {failure}; set the same {SECRET_VARIABLE} for all ranks")
        raise ConnectionError(", ".join(f"{address} ({describe_failure(failure)})" for address, failure in failures))

    @property
    def address(self) -> Address:
        """The address at which this process has joined the job; its own address if it has begun the job."""
        return self._joined_at or self.endpoint.list_addresses()[0]

    def use_interface(self, interface: str) -> None:
        """Allow further links only on one network interface, which this process has learned from the job."""
        self.endpoint.place = replace(self.endpoint.place, interface=interface)

    def list_addresses(self) -> list[Address]:
        """Return addresses of the job's endpoints that can be reached, the oldest first."""
        cards = sorted(card for endpoint, card in self.mesh.cards.copy().items() if endpoint in self.mesh.reachable)
        return [address for card in cards for address in card.addresses[:_ADDRESSES_PER_ENDPOINT]]

    def describe_host(self) -> tuple[str, bool]:
        """Return this host's address in the job, and whether other hosts are kept out.

        The address is the one over which this host has met the job, and is empty if the endpoint listens on loopback. A
        process that has met the first endpoint on its own host takes the first endpoint's address.
        """
        if self.endpoint.place.loopback:
            return "", True
        session_hosts = [session.own_host for session in [*self.endpoint.sessions]]
        published_hosts = [address.host for address in (*self.list_addresses(), *self.endpoint.list_addresses())]
        local_hosts = {address for _, address in list_addresses()}
        return next((host for host in (*session_hosts, *published_hosts) if host in local_hosts), ""), False

    def open_script_store(self) -> None:
        """Offer torch's own store to the ranks of this supervisor. Call this before `build_environment`."""
        self._script_store = ScriptStore(self.store, self.calls, self._timeout_s, self.is_first)

    def build_environment(self, rank: int, size: int) -> dict[str, str]:
        """Return the variables that give a rank its number and its supervisor; they prevail over any launcher's."""
        if self._rank_server is None:
            self._rank_server = RankServer(self.mesh, self.calls, self.describe_host)
        return {
            "RANK": str(rank),
            "WORLD_SIZE": str(size),
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": str((self._script_store or self.endpoint).port),
            SOCKET_VARIABLE: self._rank_server.path,
            "TORCHELASTIC_RUN_ID": f"decentral-{os.getpid()}",
            "TORCHELASTIC_RESTART_COUNT": "0",
            "TORCHELASTIC_USE_AGENT_STORE": str(True),
        }

    def close(self) -> None:
        """Send the other endpoints the writes that they still lack, and free the port."""
        atexit.unregister(self.close)
        if self.endpoint.is_open_here:
            self.mesh.close()
            for part in (self._rank_server, self._script_store):
                if part is not None:
                    part.close()
            self._script_store = None
