"""Simulator of an experiment: in rounds only, or with the virtual time of its `clock:` section."""

from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from pathlib import Path

from decentral import config
from decentral.errors import ConfigError, locate_at
from decentral.experiment.gradient_times import (
    build_intervals,
    build_time_factors,
    compute_slowdown,
    read_gradient_seconds,
)
from decentral.experiment.results.comparison import ClockKind
from decentral.runtime.simulator import EventLog, Outages, RecordedRun, SimulatedLink, Slowdowns, VirtualTime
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
    for index, each in enumerate(section.stragglers):
        at = each.path or (*section.path, "stragglers", index)
        intervals = build_intervals(each, nodes, seed, at)
        slowdowns.setdefault(each.node, []).append(Slowdowns(intervals, compute_slowdown(each, at)))
    outages: dict[int, list[Outages]] = {}
    for index, crash in enumerate(section.crashes):
        intervals = build_intervals(crash, nodes, seed, (*section.path, "crashes", index))
        outages.setdefault(crash.node, []).append(Outages(intervals, crash.rejoin))
    links, rest = _build_links(section, nodes)
    return VirtualTime(
        read_gradient_seconds(section, nodes),
        (lambda i, j: links.get((min(i, j), max(i, j)), rest)) if links else (lambda i, j: rest),  # noqa: ARG005
        factors=build_time_factors(section, nodes, seed, folder),
        slowdowns=slowdowns,
        outages=outages,
        loss_generator=lambda i, j: build_generator(seed, i, f"losses to {j}"),
        node_bytes_s=inf if section.node_rate_bit_s is None else section.node_rate_bit_s / 8,
        fastest_all_reduce=section.all_reduce == "fastest",
        log=log,
        recorded=_read_replay_log(section, nodes, folder),
    )


def _build_links(section: config.Clock, nodes: int) -> tuple[dict[tuple[int, int], SimulatedLink], SimulatedLink]:
    """Return the links that differ from the rest, and the link of the rest."""
    links = {}
    for index, link in enumerate(section.links):
        low, high = sorted(link.between)
        if not 0 <= low < high < nodes:
            raise ConfigError(
                f"found a link between {low} and {high}; required: two of the nodes 0 to {nodes - 1}",
                (*section.path, "links", index, "between"),
            )
        loss = section.loss if link.loss is None else link.loss
        links[low, high] = _build_link(section, link.latency_s, link.rate_bit_s, loss)
    return links, _build_link(section, section.latency_s, section.rate_bit_s, section.loss)


def _build_link(section: config.Clock, latency_s: float, rate_bit_s: float | None, loss: float) -> SimulatedLink:
    if loss and section.retransmit_s <= 2 * latency_s:
        raise ConfigError(
            f"found {section.retransmit_s:g} s; required: more than {2 * latency_s:g} s, the latency there and back",
            (*section.path, "retransmit_s"),
        )
    rate = {} if rate_bit_s is None else {"bytes_s": rate_bit_s / 8}
    return SimulatedLink(latency_s, **rate, loss=loss, retransmit_s=section.retransmit_s)


def _read_replay_log(section: config.Clock, nodes: int, folder: Path) -> RecordedRun | None:
    if section.replay is None:
        return None
    at = (*section.path, "replay")
    if given := sorted(section.model_fields_set - {"replay", "log", "starving"}):
        raise ConfigError(f"a log has all times; leave {', '.join(given)} out", at)
    with locate_at(at):
        found = RecordedRun.read(folder / section.replay)
    if found.nodes != nodes:
        raise ConfigError(f"{section.replay} is of {found.nodes} nodes; the experiment has {nodes}", at)
    return found


@contextmanager
def open_event_log(
    clock: config.Clock | None, folder: Path | None, nodes: int, *, resumed: bool = False
) -> Iterator[EventLog | None]:
    """Open the event log in a run folder, if the clock asks for one; with `resumed`, continue that of a resumed run."""
    if clock is None or not clock.log or folder is None:
        yield None
        return
    resumed = resumed and (folder / EVENT_LOG_FILE).exists()
    with (folder / EVENT_LOG_FILE).open("r+" if resumed else "w", encoding="utf-8") as file:
        log = EventLog(file)
        if not resumed:
            log.write_start(nodes)
        yield log
