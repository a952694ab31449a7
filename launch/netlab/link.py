"""What every host's cable does: rate, latency, jitter, loss, and when it is pulled."""

import os
import re
import sys
from dataclasses import dataclass, field
from itertools import permutations
from math import inf

from faults import BAD_INPUT, MISSING_ENVIRONMENT, LabError

try:
    from decentral.config.matrix_source import Matrix, MatrixSource
    from decentral.config.units import RATES, SHARES, TIMES, Quantity, parse_option
    from decentral.errors import ConfigError
except ModuleNotFoundError:
    sys.stderr.write(f"netlab: no decentral for {sys.executable}; run netlab with the Python that has it\n")
    sys.exit(MISSING_ENVIRONMENT)

_SLOWEST_BIT_S, _FASTEST_BIT_S = 8e3, 1e11
_LONGEST_S = 60.0


@dataclass(frozen=True)
class Cut:
    """The cable of a host is out from `at_s` for `for_s` seconds; None: for ever."""

    host: int
    at_s: float
    for_s: float | None = None

    def pulled(self, now_s: float) -> bool:
        return self.at_s <= now_s and (self.for_s is None or now_s < self.at_s + self.for_s)


@dataclass(frozen=True)
class Link:
    """Each host's link to the switch, the same in both directions. None: not given, hence not shaped."""

    rate_bit_s: float | None = None
    latency_s: float | None = None  # one way, from host to host
    jitter_s: float | None = None
    loss: float | None = None  # of packets, from host to host
    cuts: tuple[Cut, ...] = field(default=())
    rates: Matrix | None = None  # in place of rate_bit_s: by sender and receiver; the diagonal has the hosts' own
    latencies: Matrix | None = None  # in place of latency_s
    burst_s: float | None = None  # what a link may send at once after a pause, as time at its rate

    def get_rate(self, sender: int, receiver: int) -> float | None:
        """From one host to another; from a host to itself, that of its own link to the switch."""
        if self.rates is not None:
            return self.rates[sender][receiver]
        return self.rate_bit_s if sender == receiver else None

    def get_latency(self, sender: int, receiver: int) -> float:
        return (self.latency_s if self.latencies is None else self.latencies[sender][receiver]) or 0.0

    @property
    def routed(self) -> bool:
        """Whether packets have to pass the user-space router; the kernel's tbf keeps a rate alone."""
        limits_pairs = any(rate for i, row in enumerate(self.rates or ()) for j, rate in enumerate(row) if i != j)
        delays = (self.latency_s, self.latencies, self.jitter_s, self.loss)
        return limits_pairs or bool(self.cuts) or any(value is not None for value in delays)

    def checked(self, hosts: int) -> "Link":
        """Raises LabError where a part does not fit the others, or the number of hosts."""
        if self.jitter_s and self.jitter_s > min(self.get_latency(*pair) for pair in permutations(range(hosts), 2)):
            raise LabError("--jitter is larger than --latency; a packet cannot arrive before it was sent", BAD_INPUT)
        if missing := [cut.host for cut in self.cuts if cut.host >= hosts]:
            raise LabError(f"--cut {missing[0]}@...: there is no such host; they are 0 to {hosts - 1}", BAD_INPUT)
        return self

    def as_dict(self, hosts: int) -> dict[str, int | float | Matrix | None]:
        """As the environment variable NETLAB_LINK tells it to the programs in the lab."""
        return {
            "hosts": hosts,
            "rate_bit_s": self.rate_bit_s,
            "latency_s": self.latency_s,
            "jitter_s": self.jitter_s,
            "loss": self.loss,
        } | {name: rows for name, rows in (("rates", self.rates), ("latencies", self.latencies)) if rows}

    def told(self) -> str:
        """In words, such as `100 Mbit/s, 10 ms one way`."""
        parts = [] if self.rate_bit_s is None else [f"{self.rate_bit_s / 1e6:g} Mbit/s each way"]
        parts += [] if self.latency_s is None else [f"{1e3 * self.latency_s:g} ms one way"]
        parts += [] if self.rates is None else ["a matrix of bandwidths"]
        parts += [] if self.latencies is None else ["a matrix of latencies"]
        parts += [] if self.jitter_s is None else [f"jitter {1e3 * self.jitter_s:g} ms"]
        parts += [] if self.loss is None else [f"{100 * self.loss:g}% of packets lost"]
        parts += [f"host {cut.host} cut at {cut.at_s:g} s" for cut in self.cuts]
        return ", ".join(parts) or "not shaped"


def rate(text: str) -> float:
    """`100mbit` in bits per second."""
    value = _read("--rate", text, RATES)
    if not _SLOWEST_BIT_S <= value <= _FASTEST_BIT_S:
        raise LabError(f"--rate {text}: must lie between 8kbit and 100gbit", BAD_INPUT)
    return value


def duration(option: str, text: str) -> float:
    """`10ms` in seconds."""
    value = _read(option, text, TIMES)
    if value > _LONGEST_S:
        raise LabError(f"{option} {text}: at most {_LONGEST_S:g}s", BAD_INPUT)
    return value


def is_matrix(text: str | None) -> bool:
    """Whether an option has lists in brackets or a path, and not one value."""
    return text is not None and (re.search(r"^\s*\[|\.[a-zA-Z]+$", text) is not None or os.path.isfile(text))


def matrix(option: str, text: str, hosts: int) -> Matrix:
    """`--rate` or `--latency` as `[[1gbit, 10mbit], [10mbit, 1gbit]]`, as the diagonal alone, or as a CSV file."""
    from decentral.config.link_matrices import find_gaps, read_matrix

    source: MatrixSource = text
    if text.lstrip().startswith("["):
        rows = [[cell.strip(" \n'\"") for cell in row.split(",")] for row in re.findall(r"\[([^][]*)\]", text)]
        source = [*rows[0]] if len(rows) == 1 else [[*row] for row in rows]
    try:
        values = read_matrix(source, RATES if option == "--rate" else TIMES, hosts)
    except ConfigError as error:
        raise LabError(f"{option}: {error}", BAD_INPUT) from error
    if isinstance(source, str) and (gaps := find_gaps(values)):
        first, second = gaps[0]
        place = f"host {first}" if first == second else f"the link between the hosts {first} and {second}"
        nothing = "inf for no limit" if option == "--rate" else "0 for none"
        raise LabError(f"{option}: {source}: found no value for {place}; add one, or {nothing}", BAD_INPUT)
    for value in (value for row in values for value in row if value is not None and value < inf):
        if option == "--rate":  # the same bounds as for one value
            rate(f"{value:.0f}bit")
        else:
            duration(option, f"{value:.6f}s")
    return [[None if value == inf else value for value in row] for row in values]


def share(text: str) -> float:
    """`0.1%` as a number from 0 to below 1."""
    value = _read("--loss", text, SHARES)
    if value >= 1:
        raise LabError(f"--loss {text}: must be below 100%; to disconnect a host use --cut HOST@TIME", BAD_INPUT)
    return value


def cut(text: str) -> Cut:
    """`3@20s` or `3@20s+5s`: host 3's cable is out from 20 s on, for 5 s."""
    found = re.fullmatch(r"(\d+)@([^+()]+)(?:\+([^+()]+)|\(\+([^+()]+)\))?", text)
    if found is None:
        raise LabError(f"--cut {text}: must be HOST@TIME or HOST@TIME+TIME, such as 3@20s+5s", BAD_INPUT)
    pause = found[3] or found[4]
    at_s, for_s = (part and _read("--cut", part, TIMES) for part in (found[2], pause))
    return Cut(int(found[1]), float(at_s or 0), None if for_s is None else float(for_s))


def _read(option: str, text: str, quantity: Quantity) -> float:
    try:
        return parse_option(option, text, quantity)
    except ConfigError as error:
        raise LabError(str(error), BAD_INPUT) from error
