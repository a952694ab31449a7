"""Reads from the `clock:` section how long each node's gradients take in virtual time.

A gradient takes `gradient_s` times a factor, which is 1, drawn at random, or read from a trace: a file of measured
seconds. The slowdowns and intervals of stragglers are built here too, for simulated and for real runs.
"""

import csv
from collections.abc import Iterator
from itertools import cycle
from math import exp, inf
from pathlib import Path

from numpy.random import Generator

from decentral import config
from decentral.config.clock import ConstantTime, ExponentialTime, LogNormalTime, SlowTime, TraceTime, TwoSpeedTime
from decentral.config.text_encoding import NoTextError, decode
from decentral.config.text_layout import remove_margins, split_table
from decentral.config.text_spellings import choose_decimal_sign, parse_number
from decentral.errors import ConfigError
from decentral.runtime.simulator import Intervals
from decentral.seeding import build_generator

_OPTIONS_EXCLUDED_BY_CPU = ("slowdown", "from_s", "until_s", "every_s", "lasting_s")


def read_gradient_seconds(section: config.Clock, nodes: int) -> list[float]:
    """Return `gradient_s` for each node. With a trace it is 1, since the trace's factors are the seconds.

    Raises:
        ConfigError: there is not one number for each node, or a number is negative.
    """
    if isinstance(section.varies, TraceTime):
        if "gradient_s" in section.model_fields_set:
            raise ConfigError(
                "the trace already gives the time of each gradient; remove gradient_s", section.varies.path
            )
        return [1.0] * nodes
    seconds = section.gradient_s if isinstance(section.gradient_s, list) else [section.gradient_s] * nodes
    if len(seconds) != nodes or min(seconds) < 0:
        raise ConfigError(
            f"found {len(seconds)} times, the shortest {min(seconds, default=0):g} s; required: one for each of "
            f"{nodes} nodes, none below 0",
            (*section.path, "gradient_s"),
        )
    return seconds


def build_time_factors(section: config.Clock, nodes: int, seed: int, folder: Path) -> dict[int, Iterator[float]]:
    """Return for each node an endless iterator of factors, by which `gradient_s` is multiplied for each gradient.

    The result is empty if the time of a gradient is constant.

    Raises:
        ConfigError: a trace cannot be read, or is for another number of nodes.
    """
    varies = section.varies
    if isinstance(varies, ConstantTime):
        return {}
    if isinstance(varies, TraceTime):
        return read_trace_factors(varies, nodes, folder)
    return {node: _draw_factors(varies, build_generator(seed, node, "gradient times")) for node in range(nodes)}


def _draw_factors(varies: LogNormalTime | ExponentialTime | TwoSpeedTime, random: Generator) -> Iterator[float]:
    while True:
        match varies:
            case LogNormalTime(sigma=sigma):
                yield exp(sigma * random.standard_normal() - sigma**2 / 2)
            case ExponentialTime(least=least):
                yield least + random.exponential(1 - least)
            case TwoSpeedTime(slowdown=slowdown, share=share):
                yield slowdown if random.random() < share else 1.0


def read_trace_factors(varies: TraceTime, nodes: int, folder: Path) -> dict[int, Iterator[float]]:
    """Read a trace, and return for each node an iterator that repeats the node's column for ever.

    The file has a row of seconds for each gradient. A single column applies to all nodes.

    Raises:
        ConfigError: the file cannot be read, contains something else, or has neither one column nor one for each node.
    """
    path = folder / varies.file
    at = (*varies.path, "file")
    try:
        cells = split_table(decode(path.read_bytes()), has_comments=True)
        rows = remove_margins(cells.rows)
        decimal = choose_decimal_sign({field: row.where for row in rows for field in row.fields}, cells.separator)
        table = [[parse_number(field, decimal) for field in row.fields] for row in rows]
    except (OSError, NoTextError, csv.Error) as error:
        raise ConfigError(f"{varies.file} cannot be read: {error}", at) from error
    except ValueError as error:
        raise ConfigError(f"{varies.file}: {error}; required: times in seconds, one line per gradient", at) from error
    widths = {len(row) for row in table}
    if widths not in ({1}, {nodes}):
        counts = ", ".join(map(str, sorted(widths))) or "no"
        raise ConfigError(f"{varies.file} has lines of {counts} numbers; required: 1 or {nodes}", at)
    if not all(0 < seconds < inf for row in table for seconds in row):
        raise ConfigError(f"{varies.file} has a time that is not positive and finite", at)
    columns = list(zip(*table, strict=True))
    return {node: cycle(columns[node % len(columns)]) for node in range(nodes)}


def compute_slowdown(section: SlowTime, at: config.KeyPath) -> float:
    """Return how many times longer a straggler's gradients take while it is slow; infinite if it stands still.

    Raises:
        ConfigError: cpu is combined with another option.
    """
    if section.cpu is None:
        return section.slowdown or inf
    if others := [name for name in _OPTIONS_EXCLUDED_BY_CPU if getattr(section, name)]:
        raise ConfigError(f"found cpu and {', '.join(others)}; cpu applies to the whole run: remove the others", at)
    return 1 / section.cpu


def build_intervals(section: config.Interval, nodes: int, seed: int, at: config.KeyPath) -> Intervals:
    """Build the intervals of time in which a node is slow or down: one fixed interval, or many random ones.

    Args:
        at: the section's key path. Errors name it, and it is part of the seed of random intervals.

    Raises:
        ConfigError: there is no such node, or the times do not fit together.
    """
    if section.node >= nodes:
        raise ConfigError(f"found node {section.node}; required: one of 0 to {nodes - 1}", (*at, "node"))
    until_s = inf if section.until_s is None else section.until_s
    if until_s <= section.from_s:
        raise ConfigError(f"found {until_s:g} s; required: later than from_s, {section.from_s:g} s", (*at, "until_s"))
    if (section.every_s is None) != (section.lasting_s is None):
        raise ConfigError("every_s and lasting_s belong together: give both for random intervals, or neither", at)
    if section.every_s is None or section.lasting_s is None:
        return Intervals((section.from_s, until_s))
    random = build_generator(seed, section.node, ".".join(map(str, at)))
    return Intervals.draw_exponential(section.from_s, until_s, section.every_s, section.lasting_s, random)


def complete_clock(experiment: config.Experiment) -> config.Clock | None:
    """Return an experiment's clock with the top-level `stragglers` too, and with the seconds of each node's batch.

    Raises:
        ConfigError: `clock.batch_size` is given for times that are read from a file.
    """
    clock = experiment.clock
    if clock is None:
        return None
    if experiment.stragglers:
        clock = clock.model_copy(update={"stragglers": [*clock.stragglers, *experiment.stragglers]})
    if clock.batch_size is None:
        return clock
    if isinstance(clock.varies, TraceTime) or clock.replay is not None:
        raise ConfigError(
            "the file already gives the time of each gradient; remove batch_size", (*clock.path, "batch_size")
        )
    sizes = experiment.batch_size
    seconds = read_gradient_seconds(clock, experiment.nodes)
    batches = cycle(sizes if isinstance(sizes, list) else [sizes])  # another check names a list of the wrong length
    scaled = [each * next(batches) / clock.batch_size for each in seconds]
    return clock.model_copy(update={"gradient_s": scaled, "batch_size": None})
