"""A network by the rates and latencies between its nodes: given as one value, as matrices, or by a preset's name."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import BeforeValidator

from decentral.config.matrix_source import Matrix, MatrixSource
from decentral.config.section import Section
from decentral.errors import ConfigError, locate_at, suggest_name

if TYPE_CHECKING:
    from decentral.config.link_matrices import Quantity

Preset = Literal["home-lines", "two-sites", "cloud-regions"]
Link = tuple[float, float]
"""Bits per second, and seconds one way; from a node to itself, the rate of its own line."""

_HOME_LINES = (40e6, 20e6, 50e6, 10e6, 30e6, 100e6, 20e6, 5e6)
# Yuan et al. 2022 (arXiv:2206.01288): Oregon, Virginia, Ohio, Tokyo, Seoul, London, Frankfurt, Ireland. Above the
# diagonal a delay in ms, which is taken as a round trip; below it Mbit/s.
_REGIONS = (
    (0, 67, 49, 96, 124, 136, 143, 124),
    (790, 0, 11, 143, 172, 76, 90, 67),
    (1100, 1120, 0, 130, 159, 86, 99, 77),
    (523, 524, 694, 0, 34, 210, 223, 199),
    (460, 500, 529, 1100, 0, 238, 235, 228),
    (420, 1160, 1050, 366, 342, 0, 14, 12),
    (404, 1020, 799, 360, 358, 1140, 0, 24),
    (482, 1050, 1140, 465, 335, 1090, 1080, 0),
)


def _link_homes(i: int, j: int, _: int) -> Link:
    return _HOME_LINES[i % len(_HOME_LINES)] if i == j else inf, 0.015


def _link_sites(i: int, j: int, nodes: int) -> Link:
    return (1e9 if i == j else inf, 1e-4) if 2 * i // nodes == 2 * j // nodes else (20e6, 0.015)


def _link_regions(i: int, j: int, _: int) -> Link:
    low, high = sorted((i % len(_REGIONS), j % len(_REGIONS)))
    return (2e9, 1e-3) if low == high else (1e6 * _REGIONS[high][low], _REGIONS[low][high] / 2e3)


PRESETS: dict[str, Callable[[int, int, int], Link]] = {
    "home-lines": _link_homes,
    "two-sites": _link_sites,
    "cloud-regions": _link_regions,
}
"""Functions that return the link between two of so many nodes."""


@dataclass(frozen=True)
class LinkTable:
    """By sender and receiver. The diagonal of the rates has the nodes' own lines, which their links share."""

    rates: list[list[float]]  # bits per second; infinite for no limit
    latencies: list[list[float]]  # seconds one way

    def find_rate(self, sender: int, receiver: int) -> float:
        """Return the bits per second between two nodes that have their lines to themselves."""
        return min(self.rates[sender][receiver], self.rates[sender][sender], self.rates[receiver][receiver])


class Network(Section):
    """Rates and latencies between the nodes. A plain text is the name of a preset, or else `rates`."""

    preset: Preset | None = None
    """A network that ships; `rates` and `latencies` replace its own."""
    rates: MatrixSource | None = None
    """Rate of each node's line, such as 100mbit; or a matrix or its CSV file, as in `clock.rates`."""
    latencies: MatrixSource | None = None
    """One-way latency of all links, such as 10ms; or a matrix or its CSV file."""

    def read(self, nodes: int, folder: Path = Path()) -> LinkTable:
        """Return the links between so many nodes.

        Raises:
            ConfigError: a value or a file is invalid, or of another number of nodes.
        """
        from decentral.config.link_matrices import LATENCIES, RATES

        link, numbers = PRESETS[self.preset] if self.preset else lambda *_: (inf, 0.0), range(nodes)
        links = [[link(i, j, nodes) for j in numbers] for i in numbers]
        tables = []
        for place, (key, quantity) in enumerate((("rates", RATES), ("latencies", LATENCIES))):
            with locate_at((*self.path, key)):
                given = _read(getattr(self, key), quantity, nodes, folder)
            rows = zip(given, links, strict=True)
            tables.append([[own[place] if v is None else v for v, own in zip(*pair, strict=True)] for pair in rows])
        return LinkTable(*tables)


def _read(source: MatrixSource | None, quantity: "Quantity", nodes: int, folder: Path) -> Matrix:
    from decentral.config.link_matrices import RATES, is_value, read_matrix

    if isinstance(source, str) and not is_value(source):
        if not Path(source).suffix and not (folder / source).is_file():
            hint = suggest_name(source, PRESETS)
            raise ConfigError(f"found {source!r}; required: {quantity.example}, a CSV file, or a preset{hint}")
    elif source is None or isinstance(source, str):
        (line, value), _ = read_matrix([[source, source], [None, None]], quantity, 2)
        on, off = (line, None) if quantity is RATES else (None, value)
        return [[on if i == j else off for j in range(nodes)] for i in range(nodes)]
    return read_matrix(source, quantity, nodes, folder)


def _expand(raw: Any) -> Any:
    return {"preset" if raw in [*PRESETS] else "rates": raw} if isinstance(raw, str | list) else raw


NetworkOrName = Annotated[Network | None, BeforeValidator(_expand)]
