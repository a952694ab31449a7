"""Builds the virtual time of a simulated run from an experiment's `clock:` section, and opens its event log."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import permutations
from math import inf
from pathlib import Path
from zlib import crc32

from decentral import config
from decentral.config.link_matrices import LATENCIES, RATES, read_matrix
from decentral.config.matrix_source import Matrix
from decentral.errors import ConfigError, locate_at
from decentral.experiment.results.comparison import ClockKind
from decentral.experiment.setup.gradient_times import (
    build_intervals,
    build_time_factors,
    compute_slowdown,
    read_gradient_seconds,
)
from decentral.runtime.simulator import EventLog, Outages, RecordedRun, SimulatedLink, Slowdowns, VirtualTime
from decentral.runtime.simulator.lines import SimulatedLine
from decentral.seeding import build_generator

EVENT_LOG_FILE = "events.jsonl"
"""Name of the event log in a run folder."""


def clock_kind(experiment: config.Experiment) -> ClockKind:
    """Return the kind of clock of a simulated run."""
    return "none" if experiment.clock is None else "virtual"


def build_virtual_time(
    section: config.Clock, nodes: int, seed: int = 0, folder: Path = Path(), log: EventLog | None = None
) -> VirtualTime:
    """Build the virtual time of one run.

    Args:
        folder: folder in which relative paths start; the current one by default.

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
    matrices = read_link_matrices(section, nodes, folder)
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
        _build_links(section, nodes, matrices),
        factors=build_time_factors(section, nodes, seed, folder),
        slowdowns=slowdowns,
        outages=outages,
        loss_generator=lambda i, j: build_generator(seed, i, f"losses to {j}"),
        node_bytes_s=line_bit_s / 8,
        lines={node: (SimulatedLine(rate), SimulatedLine(rate)) for node, rate in enumerate(lines_bytes_s)},
        fastest_all_reduce=section.all_reduce == "fastest",
        log=log,
        recorded=_read_replay_log(section, nodes, folder),
        real_parameters=None if real is None else round(real.parameters),
        work_factor=0.0 if real is None else min(gradient_s) / real.gradient_s / real.cores,
    )


def read_link_matrices(section: config.Clock | None, nodes: int, folder: Path) -> dict[str, Matrix]:
    """Return the clock's matrices by their keys, `rates` and `latencies`; a matrix that is not given is left out.

    Raises:
        ConfigError: a matrix is invalid, or does not have `nodes` rows and columns.
    """
    if section is None:
        return {}
    matrices = {}
    for key, quantity in (("rates", RATES), ("latencies", LATENCIES)):
        if (source := getattr(section, key)) is not None:
            with locate_at((*section.path, key)):
                matrices[key] = read_matrix(source, quantity, nodes, folder)
    return matrices


def fingerprint_link_matrices(experiment: config.Experiment) -> dict[str, int]:
    """Return a checksum of the values of each of the clock's matrices.

    A matrix may be in a file, which can change while the settings stay the same. The checksums let a run notice that
    before it resumes from a checkpoint, and a comparison before it reuses a finished run.
    """
    matrices = read_link_matrices(experiment.clock, experiment.nodes, experiment.folder)
    return {key: crc32(repr(matrix).encode()) for key, matrix in matrices.items()}


def _build_links(section: config.Clock, nodes: int, matrices: dict[str, Matrix]) -> Callable[[int, int], SimulatedLink]:
    """Return the function that gives the link from a sender to a receiver.

    An entry of `links` sets both directions, and overrides the matrices. A cell of a matrix in turn overrides the
    clock's common latency or rate.
    """
    links = {}
    if matrices:
        for i, j in permutations(range(nodes), 2):
            rate = matrices["rates"][i][j] if "rates" in matrices else None
            latency = matrices["latencies"][i][j] if "latencies" in matrices else None
            if latency is None:
                latency = section.latency_s
            links[i, j] = _build_link(section, latency, rate or section.rate_bit_s, section.loss)
    for index, link in enumerate(section.links):
        low, high = sorted(link.between)
        if not 0 <= low < high < nodes:
            raise ConfigError(
                f"found a link between {low} and {high}; required: two of the nodes 0 to {nodes - 1}",
                (*section.path, "links", index, "between"),
            )
        loss = section.loss if link.loss is None else link.loss
        links[low, high] = _build_link(section, link.latency_s, link.rate_bit_s, loss)
        links[high, low] = links[low, high]
    common_link = _build_link(section, section.latency_s, section.rate_bit_s, section.loss)
    return lambda sender, receiver: links.get((sender, receiver), common_link)


def _build_link(section: config.Clock, latency_s: float, rate_bit_s: float | None, loss: float) -> SimulatedLink:
    if loss and section.retransmit_s <= 2 * latency_s:
        raise ConfigError(
            f"found {section.retransmit_s:g} s; required: more than {2 * latency_s:g} s, the latency there and back",
            (*section.path, "retransmit_s"),
        )
    bytes_s = inf if rate_bit_s is None else rate_bit_s / 8
    return SimulatedLink(latency_s, bytes_s, loss, section.retransmit_s)


def _read_replay_log(section: config.Clock, nodes: int, folder: Path) -> RecordedRun | None:
    if section.replay is None:
        return None
    key_path = (*section.path, "replay")
    if given := sorted(section.model_fields_set - {"replay", "log", "starving"}):
        raise ConfigError(f"a log has all times; leave {', '.join(given)} out", key_path)
    with locate_at(key_path):
        recorded = RecordedRun.read(folder / section.replay)
    if recorded.nodes != nodes:
        raise ConfigError(f"{section.replay} is of {recorded.nodes} nodes; the experiment has {nodes}", key_path)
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
    with (folder / EVENT_LOG_FILE).open("r+" if resumed else "w", encoding="utf-8") as file:
        log = EventLog(file)
        if not resumed:
            log.write_start(nodes)
        yield log
