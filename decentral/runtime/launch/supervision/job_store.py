"""Connects a process to a job that survives failures: through one port, with a replica of the job's store.

Each supervisor has a `JobStore`, which outlives its ranks; a rank without a supervisor has its own. The first
`JobStore` begins the job. The others join through any member that runs, so no particular host is needed after the
start.

A job yields to another one that dials it, if that runs the same program and has trained further, or is the job that
this host remembers. Its supervisors then start over, as members of the other job (`supervise.py`).
"""

import asyncio
import atexit
import json
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from secrets import token_hex
from typing import Any

from decentral.errors import ConfigError
from decentral.runtime.coordination.barrier import Place as BarrierPlace
from decentral.runtime.coordination.ending import Ending
from decentral.runtime.coordination.reporter import REPORT_EVERY_S
from decentral.runtime.coordination.waits import meet_outside_run, open_outside_run
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.health.status import StatusBoard
from decentral.runtime.launch.launchers.detection import SOCKET_VARIABLE
from decentral.runtime.launch.rendezvous.admission import SCRIPT_DIGEST, Settings, check_experiment, runs_experiment
from decentral.runtime.launch.supervision.host_memory import HostMemory
from decentral.runtime.launch.supervision.script_store import ScriptStore
from decentral.runtime.launch.supervision.status_service import serve_status
from decentral.runtime.launch.supervision.supervisor_socket import RankServer
from decentral.runtime.survival.protocol.liveness import read_ranks_per_node, was_linked
from decentral.runtime.transport.media.interfaces import list_addresses
from decentral.runtime.transport.secret import SECRET_VARIABLE, read_secret
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.mesh import Mesh
from decentral.runtime.transport.store.operations import read_values
from decentral.runtime.transport.store.replicated_store import ReplicatedStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Address, Place, is_loopback
from decentral.runtime.transport.tcp.calls import Calls
from decentral.runtime.transport.tcp.endpoint import Endpoint, Hello
from decentral.runtime.transport.tcp.event_loop import get_loop
from decentral.runtime.transport.tcp.listener import WrongSecretError, describe_failure

_ADDRESSES_PER_ENDPOINT = 2
_DESCRIPTION = "running job"
# With a job's name, the key of the job to which it has yielded. An endpoint that yields before it has a job may still
# join one, and its entries then reach that job.
_SUCCESSOR = "successor of/"


class JobStore:
    """An endpoint with its replica of the store. It belongs to no job until `begin` or `join` is called.

    Args:
        place: where the endpoint listens.
        timeout_s: how long the store waits for a key.
        memory: what this host remembers of its job; without it, the job never yields to another.

    Attributes:
        store: the job's store, served from this process's replica.
        calls: lets nodes call each other through the endpoint.
        is_first: whether this process has begun the job.
        memory: as given; None if the job is on one machine.
        follows_another: whether the launcher has started all ranks before, so that this job follows an earlier one.

    Raises:
        MissingEnvironmentError: the port cannot be opened.
    """

    def __init__(self, place: Place, timeout_s: float, memory: HostMemory | None = None) -> None:
        self.endpoint = Endpoint(place)
        self.calls = Calls(self.endpoint)
        self.mesh = Mesh(self.endpoint)
        self.store = ReplicatedStore(self.mesh, timeout_s)
        self.is_first = False
        self.follows_another = False
        self.memory = None if place.loopback else memory
        self.timeout_s = timeout_s
        self._joined_at: Address | None = None
        self._rank_server: RankServer | None = None
        self._script_store: ScriptStore | None = None
        self._board = StatusBoard(self.store)
        serve_status(self.endpoint, self.store, self._board)
        if self.memory is not None:
            self.endpoint.program = self.memory.program
            self.endpoint.yields_to = self._yield_to
        get_loop().call_soon_threadsafe(lambda: self.endpoint.tasks.start(self._follow_job()))
        atexit.register(self.close)  # so that the others get this process's last writes

    @classmethod
    def keep(cls, interface: str, timeout_s: float, memory: HostMemory | None = None) -> "JobStore":
        """Begin a job on this machine, unless it finds the remembered one.

        Other hosts can join the job if an interface or a port is named.
        """
        place = Place.read(LOOPBACK, interface)
        if (job := cls.rejoin(place, timeout_s, memory)) is None:
            job = cls(place, timeout_s, memory)
            job.begin()
        return job

    @classmethod
    def find(cls, address: Address, interface: str, timeout_s: float, memory: HostMemory | None = None) -> "JobStore":
        """Join the running job that has a member at an address, and listen at the same port if it is free.

        If nothing answers there, the remembered job will do.

        Raises:
            ConfigError: the job has another secret.
            ConnectionError: no job answers there.
        """
        host, port = address
        place = Place.read(LOOPBACK, interface) if is_loopback(host) else Place.read("", interface, port=port)
        is_moving = memory is not None and memory.earlier is not None and memory.earlier.wait_s > 0
        if is_moving and (earlier := cls.rejoin(place, timeout_s, memory)):
            return earlier
        job = cls(place, timeout_s, memory)
        try:
            job.join([address], "this process")
        except BaseException as error:
            job.close()
            if isinstance(error, ConnectionError) and (earlier := cls.rejoin(place, timeout_s, memory)):
                return earlier
            raise
        return job

    @classmethod
    def rejoin(cls, place: Place, timeout_s: float, memory: HostMemory | None) -> "JobStore | None":
        """Join the job that this host remembers; return None if there is none, it cannot be found, or it is over."""
        if memory is None or memory.earlier is None or place.loopback:
            return None
        job = cls(place, timeout_s, memory)
        try:
            if job.mesh.seek(*memory.earlier):
                if not job.is_over():
                    return job
                memory.earlier = None
        except BaseException:
            job.close()
            raise
        job.close()
        return None

    @property
    def is_earlier(self) -> bool:
        """Whether this is the job that the host has remembered."""
        earlier = None if self.memory is None else self.memory.earlier
        return earlier is not None and earlier.name == self.endpoint.job

    @property
    def ranks_per_node(self) -> int:
        """The number of ranks that form a node of the job."""
        return read_ranks_per_node(self.store)

    def was_linked(self, rank: int) -> bool:
        """Whether a rank has taken part in the job before."""
        return was_linked(self.store, rank)

    def runs_script(self) -> bool:
        """Whether the job runs a user's script, and not an experiment."""
        return runs_experiment(self.store, "this process", SCRIPT_DIGEST)

    def check_experiment(self, who: str, digest: int, settings: Settings | None) -> None:
        """Raise ConfigError if the job runs another experiment or release; `who` names this process in it."""
        check_experiment(self.store, who, digest, settings)

    def meet(self, name: str, rank: int, starting: Collection[int], value: Any) -> dict[int, Any]:
        """Wait for the supervisors of all ranks that start the job, and return their values by rank.

        Raises:
            LostNeighborError: a supervisor did not come in time.
        """
        place = BarrierPlace(name, "its start", self.timeout_s)
        return meet_outside_run(
            open_outside_run(self.store, rank, starting, place, value), Announcements(self.store, None)
        )

    def publish_description(self, text: str) -> None:
        """Tell the other supervisors what the job runs."""
        self.store.set(_DESCRIPTION, text)

    def read_description(self, *, waits: bool) -> str | None:
        """Return the text of `publish_description`; None if there is none, or if none comes in time."""
        with suppress(StoreError):
            if waits or self.store.check([_DESCRIPTION]):
                return str(self.store.get(_DESCRIPTION).decode())
        return None

    def open_ending(self) -> Ending:
        """Return the record of how the job ends."""
        return Ending(self.store)

    def is_over(self) -> bool:
        """Whether the job has ended its training, or has failed."""
        ending = self.open_ending()
        return bool(ending.read_cause() or ending.read_finished_host() or ending.is_training_over())

    async def _follow_job(self) -> None:
        """Keep the status and the endpoint's step up to date, and notice if another member has let the job yield."""
        while not self.endpoint.is_closed:
            self._board.refresh()
            steps = [] if self.is_over() else [report.shown_step for report in self._board.list_training()]
            self.endpoint.step = max(steps, default=-1)
            (successor,) = read_values(self.store, [_SUCCESSOR + self.endpoint.job])
            if successor is not None:
                self._move_to(json.loads(successor))
            await asyncio.sleep(REPORT_EVERY_S / 2)

    def _yield_to(self, hello: Hello) -> bool:
        """Give up this job for that of a caller, if the caller's is to be preferred; return whether it is."""
        assert self.memory is not None
        is_remembered = self.memory.earlier is not None and hello.job == self.memory.earlier.name
        is_further = hello.program == self.memory.program and hello.step > self.endpoint.step
        if hello.step < 0 or self.is_over() or not (is_remembered or (is_further and read_secret() is not None)):
            return False
        self.store.set(_SUCCESSOR + self.endpoint.job, json.dumps(hello.job))
        self._move_to(hello.job)
        return True

    def _move_to(self, job: str) -> None:
        if self.memory is not None and not self.memory.has_to_move:
            self.memory.move_to(job, self.list_other_addresses())
            self.mesh.abandon()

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
                raise ConfigError(f"{who} was rejected: it has {failure}; set the same {SECRET_VARIABLE} for all ranks")
        raise ConnectionError(", ".join(f"{address} ({describe_failure(failure)})" for address, failure in failures))

    @property
    def address(self) -> Address:
        """The address at which this process has joined the job; its own address if it has begun the job."""
        others = [] if self.is_first else self.list_other_addresses()
        return self._joined_at or (others or self.endpoint.list_addresses())[0]

    def use_interface(self, interface: str) -> None:
        """Allow further links only on one network interface, which this process has learned from the job."""
        self.endpoint.place = replace(self.endpoint.place, interface=interface)

    def list_addresses(self) -> list[Address]:
        """Return addresses of the job's endpoints that can be reached, the oldest first."""
        cards = sorted(card for endpoint, card in self.mesh.cards.copy().items() if endpoint in self.mesh.reachable)
        return [address for card in cards for address in card.addresses[:_ADDRESSES_PER_ENDPOINT]]

    def list_other_addresses(self) -> list[Address]:
        """Return addresses of all other endpoints that have ever joined: first the reachable, then the young ones."""
        cards = self.mesh.cards.copy()
        others = sorted(
            cards.keys() - {self.endpoint.id}, key=lambda name: (name not in self.mesh.reachable, -cards[name].since)
        )
        addresses = (address for name in others for address in cards[name].addresses[:_ADDRESSES_PER_ENDPOINT])
        return [*dict.fromkeys(addresses)]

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
        self._script_store = ScriptStore(self.store, self.calls, self.timeout_s, self.is_first)

    @property
    def has_script_store(self) -> bool:
        """Whether this supervisor's ranks run a script. Unlike `runs_script`, this waits for no other host."""
        return self._script_store is not None

    def renew_script_store(self) -> None:
        """Replace torch's store by an empty one, for ranks that all start again."""
        assert self._script_store is not None
        self._script_store.renew()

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
            "TORCHELASTIC_RESTART_COUNT": str(self.open_ending().read_attempt()),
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
