"""Builds the virtual time of a simulated run from an experiment's `clock:` section, and opens its event log."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import pairwise, permutations
from math import inf
from pathlib import Path
from zlib import crc32

from decentral import config
from decentral.config.matrix_source import Matrix
from decentral.errors import ConfigError, locate_at
from decentral.experiment.preparation.gradient_times import (
    build_intervals,
    build_time_factors,
    compute_slowdown,
    read_gradient_seconds,
)
from decentral.experiment.results.comparison import ClockKind
from decentral.runtime.atomic_write import name_in_errors
from decentral.runtime.simulator import EventLog, Outages, RecordedRun, SimulatedLink, Slowdowns, VirtualTime
from decentral.runtime.simulator.graph_links import GraphLinks
from decentral.runtime.simulator.lines import SimulatedLine
from decentral.seeding import build_generator
from decentral.topology.network_graph import read_graph_links
from decentral.topology.routing import GraphNetwork

EVENT_LOG_FILE = "events.jsonl"
"""Name of the event log in a run folder."""


def clock_kind(experiment: config.Experiment) -> ClockKind:
    """Return the kind of clock of a simulated run."""
    return "none" if experiment.clock is None else "virtual"


def build_virtual_time(
    section: config.Clock,
    nodes: int,
    seed: int = 0,
    folder: Path = Path(),
    log: EventLog | None = None,
    *,
    has_server: bool = False,
) -> VirtualTime:
    """Build the virtual time of one run.

    Args:
        folder: folder in which relative paths start; the current one by default.
        has_server: whether node 0 serves the others. Where the graph is the network, it then gets the best place.

    Raises:
        ConfigError: a setting does not fit the number of nodes, or a file cannot be read or is of another run.
    """
    slowdowns: dict[int, list[Slowdowns]] = {}
    for index, straggler in enumerate(section.stragglers):
        key_path = straggler.path or (*section.path, "stragglers", index)
        intervals = build_intervals(straggler, nodes, seed, key_path)
        slowdowns.setdefault(straggler.node, []).append(Slowdowns(intervals, compute_slowdown(straggler, key_path)))
    outages: dict[int, list[Outages]] = {}
    for index, crash in enumerate(section.crashes):
        intervals = build_intervals(crash, nodes, seed, (*section.path, "crashes", index))
        outages.setdefault(crash.node, []).append(Outages(intervals, crash.rejoin))
    matrices = section.read_matrices(nodes, folder)
    network = read_graph_network(section, nodes, folder)
    server = 0  # the place in the network of the run's node 0
    if network is not None and has_server:
        server = network.server
        network = network.place_server()
    line_bit_s = section.node_rate_bit_s or inf
    # A line is a node's own connection to the network, which all its links share. The diagonal of `rates` has the rates
    # of the lines. Without that matrix this list is empty, and `node_bytes_s` limits each node instead.
    lines_bytes_s = [(row[node] or line_bit_s) / 8 for node, row in enumerate(matrices.get("rates", ()))]
    gradient_s = read_gradient_seconds(section, nodes)
    # The simulated model may stand in for a larger one, whose messages would take processor time. `work_factor` divides
    # that time among the cores, and scales it by the ratio of the fastest simulated gradient's time to the real one's.
    real = section.real_size
    return VirtualTime(
        gradient_s,
        _build_links(section, nodes, matrices, network, server),
        graph=None if network is None else GraphLinks(network),
        factors=build_time_factors(section, nodes, seed, folder),
        slowdowns=slowdowns,
        outages=outages,
        loss_generator=lambda i, j: build_generator(seed, i, f"losses to {j}"),
        node_bytes_s=line_bit_s / 8,
        lines={node: (SimulatedLine(rate), SimulatedLine(rate)) for node, rate in enumerate(lines_bytes_s)},
        fastest_all_reduce=section.all_reduce == "fastest",
        buckets=section.buckets,
        log=log,
        recorded=_read_replay_log(section, nodes, folder),
        real_parameters=None if real is None else round(real.parameters),
        work_factor=0.0 if real is None else min(gradient_s) / real.gradient_s / real.cores,
    )


def read_graph_network(section: config.Clock, nodes: int, folder: Path) -> GraphNetwork | None:
    """Return the network of a clock whose links are a graph's edges; None if all pairs are links."""
    table = read_graph_links(section, nodes, folder)
    return None if table is None else GraphNetwork.of_table(table)


def fingerprint_link_matrices(experiment: config.Experiment) -> dict[str, int]:
    """Return a checksum of the values of each of the clock's matrices, and of a graph that is the network.

    A matrix may be in a file, which can change while the settings stay the same. The checksums let a run notice that
    before it resumes from a checkpoint, and a comparison before it reuses a finished run.
    """
    clock = experiment.clock
    if clock is None:
        return {}
    values: dict[str, object] = {**clock.read_matrices(experiment.nodes, experiment.folder)}
    if (table := read_graph_links(clock, experiment.nodes, experiment.folder)) is not None:
        values["network"] = table.rates, table.latencies
    return {key: crc32(repr(value).encode()) for key, value in values.items()}


def _build_links(
    section: config.Clock, nodes: int, matrices: dict[str, Matrix], network: GraphNetwork | None, server: int
) -> Callable[[int, int], SimulatedLink]:
    """Return the function that gives the link from a sender to a receiver; a path of several edges counts as one.

    Args:
        server: the node with which node 0 has changed places in `network`.
    """
    find_link = section.build_link_finder(nodes, matrices)
    numbers = {0: server, server: 0}
    listed = section.map_links(nodes).items()
    losses = {(numbers.get(i, i), numbers.get(j, j)): link.loss for (i, j), link in listed if link.loss is not None}

    @cache
    def build_link(sender: int, receiver: int) -> SimulatedLink:
        path = [sender, receiver]
        rate_bit_s, latency_s = find_link(sender, receiver)
        bytes_s = rate_bit_s / 8
        if network is not None:
            path = network.find_path(sender, receiver)
            latency_s, bytes_s = network.measure_path(path)
        loss = 0.0
        for hop in pairwise(path):
            loss += (1 - loss) * losses.get(hop, section.loss)
        return SimulatedLink(latency_s, bytes_s, loss, section.retransmit_s)

    if nodes > 1 and (section.loss or losses):
        has_own_values = matrices or network is not None
        pairs = permutations(range(nodes), 2) if has_own_values else section.map_links(nodes)
        links = [build_link(*pair) for pair in pairs]
        if not has_own_values:
            links.append(SimulatedLink(section.latency_s, loss=section.loss))
        _check_retransmission(section, max((link.latency_s for link in links if link.loss), default=0.0))
    return build_link


def _check_retransmission(section: config.Clock, latency_s: float) -> None:
    """Raise ConfigError if a message would be sent again before its acknowledgment can have arrived."""
    if section.retransmit_s <= 2 * latency_s:
        raise ConfigError(
            f"found {section.retransmit_s:g} s; required: more than {2 * latency_s:g} s, the round-trip time",
            (*section.path, "retransmit_s"),
        )


def _read_replay_log(section: config.Clock, nodes: int, folder: Path) -> RecordedRun | None:
    if section.replay is None:
        return None
    key_path = (*section.path, "replay")
    if given := sorted(section.model_fields_set - {"replay", "log", "starving"}):
        raise ConfigError(f"a replayed log already gives all times; remove {', '.join(given)}", key_path)
    with locate_at(key_path):
        recorded = RecordedRun.read(folder / section.replay)
    if recorded.nodes != nodes:
        raise ConfigError(
            f"{section.replay} was recorded with {recorded.nodes} nodes; the experiment has {nodes}", key_path
        )
    return recorded


@contextmanager
def open_event_log(
    clock: config.Clock | None, folder: Path | None, nodes: int, *, resumed: bool = False
) -> Iterator[EventLog | None]:
    """Open the event log in a run folder; yield None if there is no folder, or the clock asks for no log.

    Args:
        resumed: whether to continue the folder's log, if it has one, instead of beginning a new log.
    """
    if clock is None or not clock.log or folder is None:
        yield None
        return
    resumed = resumed and (folder / EVENT_LOG_FILE).exists()
    path = folder / EVENT_LOG_FILE
    with name_in_errors(path), path.open("r+" if resumed else "w", encoding="utf-8") as file:
        log = EventLog(file)
        if not resumed:
            log.write_start(nodes)
        yield log
