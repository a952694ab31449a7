"""Check the hosts of a job together: who reaches whom, how fast, and with which versions, clocks and limits.

All ranks take part. The first rank of each host measures the host's links, and rank 0 gets the findings.
"""

import platform
import resource
import socket
from collections.abc import Sequence
from contextlib import closing
from time import time_ns
from typing import Any

import networkx as nx
import torch
from torch.distributed import Store  # type: ignore[attr-defined]

from decentral import __version__
from decentral.config import Transport
from decentral.errors import LostNeighborError
from decentral.runtime.launch.checks.doctor import Finding
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.process_settings import count_cores
from decentral.runtime.launch.world import World
from decentral.runtime.transport.link_errors import describe_error
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.media.gloo import GlooLink
from decentral.runtime.transport.probes import Probe, choose_pairs
from decentral.runtime.transport.store.clock_offset import measure_clock_offset
from decentral.topology.edge_coloring import split_into_matchings

MAX_CLOCK_DIFFERENCE_S = 1.0
FEW_FILES = 4096
ANSWER_S = 20.0
_CONNECT_S = 3.0
_MAX_BYTES = 1 << 26
_MEASURED_S = 0.5
_POLL_S = 0.02


def examine_job(launched: LaunchedRank) -> list[Finding]:
    """Return the findings about the hosts of this job on rank 0, and an empty list on the others.

    Raises:
        LostNeighborError: a rank did not answer in time.
        MissingEnvironmentError: the ranks cannot meet.
    """
    world = World.join(launched, Transport(connect_timeout_s=60), launched.size, digest=0)
    try:
        ranks = _gather(world, "rank", _describe_rank(world))
        first_ranks: dict[str, int] = {}  # by host
        for number, rank in enumerate(ranks):
            first_ranks.setdefault(rank["host"], number)
        hosts = list(first_ranks)
        links = _gather(world, "links", _measure_links(world, hosts, first_ranks))
    except RuntimeError as error:
        raise LostNeighborError(f"rank {world.rank} timed out waiting for the other ranks") from error
    world.leave_store("done")
    if world.rank > 0:
        return []
    return [
        _summarize_hosts(ranks, hosts),
        _check_versions(ranks),
        _check_clocks(ranks),
        _check_file_limits(ranks),
        *(Finding(**link) for links_of_rank in links for link in links_of_rank),
    ]


def _gather(world: World, key: str, value: Any) -> list[Any]:
    """Return the `value` of every rank, in the order of ranks. Values travel as JSON."""
    return [*world.meet(key, value).values()]


def _describe_rank(world: World) -> dict[str, Any]:
    """Return the facts about this rank that the findings compare. All ranks call this together."""
    clock = measure_clock_offset(world.run_store(0, "clock"), world.rank, world.size, time_ns)
    return {
        "host": socket.gethostname(),
        "interface": world.transport.interface,
        "versions": {"decentral": __version__, "torch": torch.__version__, "python": platform.python_version()},
        "clock_ahead_s": clock.ahead_ns / 1e9,
        "open_files": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        "cores": count_cores(),
    }


def _measure_links(world: World, hosts: Sequence[str], first_ranks: dict[str, int]) -> list[dict[str, Any]]:
    """Measure this host's links, if this rank is the first of its host.

    Return the fields of a `Finding` for each link to a later host, so that each link is reported once.
    """
    measuring_ranks = [first_ranks[host] for host in hosts]
    if world.rank not in measuring_ranks:
        return []
    findings = []
    for matching in split_into_matchings(nx.Graph(choose_pairs(len(hosts)))):
        for pair in matching:
            ends = sorted(measuring_ranks[host] for host in pair)
            if world.rank in ends:
                names = "-".join(hosts[host] for host in sorted(pair))
                finding = _measure_link(world, ends, names)
                if world.rank == ends[0]:
                    findings.append(finding)
    return findings


def _measure_link(world: World, ends: Sequence[int], names: str) -> dict[str, Any]:
    """Measure the link between the two ranks `ends`, which both call this. Return the fields of a `Finding`."""
    own_end = ends.index(world.rank)
    store = world.run_store(0, f"link/{ends[0]}/{ends[1]}")
    if problems := _connect_both_ways(world, store, own_end):
        remedy = "for gloo open all TCP ports above 1023, or set GLOO_SOCKET_IFNAME; transport: tcp needs one port"
        return _describe_broken_link(names, f"{'; '.join(problems)}; {remedy}")
    try:
        with closing(GlooLink(store, own_end, world.device, ANSWER_S)) as link:
            probe = Probe(link, own_end, _MAX_BYTES, ANSWER_S)
            round_trip_s = probe.measure_round_trip()
            rate_bit_s = probe.measure_rate(_MEASURED_S, round_trip_s)
    except (BrokenLinkError, RuntimeError) as error:
        return _describe_broken_link(names, describe_error(error))
    text = f"{names}: {rate_bit_s / 1e6:,.0f} Mbit/s, round trip {1e3 * round_trip_s:.2f} ms"
    facts = {"hosts": names, "rate_bit_s": rate_bit_s, "round_trip_s": round_trip_s}
    return {"topic": "link", "verdict": "ok", "text": text, "facts": facts}


def _connect_both_ways(world: World, store: Store, own_end: int) -> list[str]:
    """Let both ends of a link connect to each other's address, as gloo may, and return what failed."""
    host = world.address or "127.0.0.1"
    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as server:
        store.set(f"address/{own_end}", f"{host} {server.getsockname()[1]}")
        other_host, other_port = store.get(f"address/{1 - own_end}").decode().split()
        try:
            socket.create_connection((other_host, int(other_port)), _CONNECT_S).close()
            problem = ""
        except OSError as error:
            problem = f"{socket.gethostname()} cannot reach {other_host} ({error.strerror or error})"
        store.set(f"problem/{own_end}", problem)
        problems = [store.get(f"problem/{end}").decode() for end in (0, 1)]
    return [problem for problem in problems if problem]


def _describe_broken_link(names: str, problem: str) -> dict[str, Any]:
    text = f"{names}: {problem}"
    return {"topic": "link", "verdict": "broken", "text": text, "required": True, "facts": {"hosts": names}}


def _summarize_hosts(ranks: Sequence[dict[str, Any]], hosts: Sequence[str]) -> Finding:
    def describe(host: str) -> str:
        host_ranks = [rank for rank in ranks if rank["host"] == host]
        over = f", over {host_ranks[0]['interface']}" if host_ranks[0]["interface"] else ""
        return f"{host} ({len(host_ranks)} of {len(ranks)} ranks, {host_ranks[0]['cores']} cores{over})"

    return Finding("hosts", "ok", ", ".join(map(describe, hosts)), facts={"ranks": list(ranks)})


def _check_versions(ranks: Sequence[dict[str, Any]]) -> Finding:
    different = [name for name in ranks[0]["versions"] if len({rank["versions"][name] for rank in ranks}) > 1]
    if not different:
        return Finding(
            "versions", "ok", ", ".join(f"{name} {version}" for name, version in ranks[0]["versions"].items())
        )
    listing = "; ".join(f"{name}: {_list_versions(ranks, name)}" for name in different)
    return Finding("versions", "missing", f"{listing}; install the same version on all hosts")


def _list_versions(ranks: Sequence[dict[str, Any]], name: str) -> str:
    """List the versions of a package, each with its hosts."""
    hosts: dict[str, dict[str, None]] = {}  # by version; the inner dictionaries are ordered sets
    for rank in ranks:
        hosts.setdefault(rank["versions"][name], {})[rank["host"]] = None
    return ", ".join(f"{version} on {', '.join(host_names)}" for version, host_names in hosts.items())


def _check_clocks(ranks: Sequence[dict[str, Any]]) -> Finding:
    farthest = max(ranks, key=lambda rank: abs(rank["clock_ahead_s"]))
    difference_s = abs(farthest["clock_ahead_s"])
    if difference_s <= MAX_CLOCK_DIFFERENCE_S:
        return Finding("clocks", "ok", f"all within {1e3 * difference_s:.0f} ms of {ranks[0]['host']}'s")
    text = (
        f"the clock of {farthest['host']} differs by {difference_s:.0f} s, so times in logs disagree; synchronize it "
        "(NTP)"
    )
    return Finding("clocks", "missing", text)


def _check_file_limits(ranks: Sequence[dict[str, Any]]) -> Finding:
    lowest = min(ranks, key=lambda rank: int(rank["open_files"]))
    text = f"{lowest['open_files']} open files or more"
    if lowest["open_files"] < FEW_FILES and len(ranks) > FEW_FILES // 32:
        text = (
            f"{lowest['open_files']} open files on {lowest['host']}, which may be too few for {len(ranks)} ranks: "
            "raise ulimit -Hn"
        )
        return Finding("limits", "missing", text)
    return Finding("limits", "ok", text)
