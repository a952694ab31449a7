"""Rates and latencies between all nodes, from lists or from a file, which `link_tables` takes apart."""

import csv
import warnings
from collections.abc import Sequence
from itertools import combinations
from math import inf
from pathlib import Path

from decentral.config.link_tables.cells import (
    Entry,
    Links,
    find_decimal_sign,
    parse_cell,
)
from decentral.config.link_tables.headings import are_round_trips, find_common_unit, has_unit, list_units
from decentral.config.link_tables.lists import find_pair_columns, is_host_list, read_hosts, read_pairs
from decentral.config.link_tables.matrices import read_square
from decentral.config.link_tables.sheets import read_sheet
from decentral.config.matrix_source import Cell, Matrix, MatrixSource
from decentral.config.text_encoding import SPACES, NoTextError, decode
from decentral.config.units import RATES, TIMES, MissingUnitError, Quantity, explain_bytes
from decentral.errors import ConfigError, Notice


def read_matrix(
    source: MatrixSource, quantity: Quantity, nodes: int, folder: Path = Path(), decimal: str | None = None
) -> Matrix:
    """Read a matrix, in which an empty cell has the value of the opposite direction.

    A file has a matrix, a line for each pair, or the rate of each host. Numbers without a unit are bits per second or
    seconds in lists; a file must name their unit.

    Args:
        decimal: the decimal sign of a file whose numbers show none.

    Raises:
        ConfigError: the file cannot be read or is ambiguous, the size is not that of the nodes, or a cell is invalid.
    """
    try:
        if isinstance(source, str):
            values = _read_file(folder / Path(source).expanduser(), quantity, nodes, decimal)
        else:
            values = _parse_links(_read_lists(source, nodes), quantity, 1.0, None, None)
    except OSError as error:
        raise ConfigError(f"{source}: cannot be read ({error.strerror}); give a CSV file with a matrix") from error
    except NoTextError as error:
        raise ConfigError(f"{source}: found no text table; save it as CSV") from error
    except csv.Error as error:
        raise ConfigError(f"{source}: found no text table ({error}); save it as CSV") from error
    except ValueError as error:
        raise ConfigError(f"{source}: {error}" if isinstance(source, str) else str(error)) from error
    return [[values.get((i, j), values.get((j, i))) for j in range(nodes)] for i in range(nodes)]


def find_gaps(matrix: Matrix) -> list[tuple[int, int]]:
    """Return the cells (i, j) with i <= j that a file has left empty among the others of their kind.

    A file that has any link is a table of links, whose diagonal is optional. One that has only uplinks lists hosts.
    """
    pairs = list(combinations(range(len(matrix)), 2))
    uplinks = [(node, node) for node in range(len(matrix))]
    has_links, has_uplinks = (any(matrix[i][j] is not None for i, j in cells) for cells in (pairs, uplinks))
    return [(i, j) for i, j in (uplinks if has_uplinks and not has_links else pairs) if matrix[i][j] is None]


def describe_matrix(matrix: Matrix, quantity: Quantity) -> str:
    """Describe the range of the given values, such as `links of 10 to 100 Mbit/s, uplinks of 1000 Mbit/s`."""
    scale, unit = (1e-6, "Mbit/s") if quantity is RATES else (1e3, "ms one way")
    parts = []
    for name, is_own in (("links", False), ("uplinks", True)):
        cells = [value for i, row in enumerate(matrix) for j, value in enumerate(row) if (i == j) == is_own]
        if given := [value * scale for value in cells if value is not None and value < inf]:
            parts.append(f"{name} of {' to '.join(dict.fromkeys(f'{end(given):g}' for end in (min, max)))} {unit}")
    return ", ".join(parts) or "an empty matrix"


def _read_lists(lists: Sequence[Cell | list[Cell]], nodes: int) -> Links:
    if len(lists) != nodes:
        raise ValueError(f"found a list of {len(lists)}; required: a row for each of the {nodes} nodes")
    cells = {}
    for sender, given in enumerate(lists):
        if isinstance(given, list) and len(given) != nodes:
            raise ValueError(f"found {len(given)} cells in row {sender}; required: one for each of the {nodes} nodes")
        for receiver, value in enumerate(given) if isinstance(given, list) else [(sender, given)]:
            cells[sender, receiver] = Entry(str(value).translate(SPACES).strip(), f"row {sender}")
    return Links(cells)


def _read_file(path: Path, quantity: Quantity, nodes: int, decimal: str | None) -> dict[tuple[int, int], float]:
    """Return the values of a file by sender and receiver."""
    sheet = read_sheet(decode(path.read_bytes()), nodes)
    if columns := find_pair_columns(sheet, nodes):
        links = read_pairs(sheet, columns, quantity, nodes, path.name)
    elif is_host_list(sheet, nodes):
        links = read_hosts(sheet, quantity, nodes)
    else:
        links = read_square(sheet, nodes)
    headings = [links.heading, *sheet.notes]
    # Titles may name the units of other columns too.
    has_other_columns = columns is not None and sheet.width > 3 and has_unit(quantity, links.heading)
    unit = find_common_unit(quantity, [links.heading] if has_other_columns else headings)
    factor = quantity.find_factor(unit or "")
    try:
        values = _parse_links(links, quantity, factor, sheet.separator, decimal)
    except MissingUnitError as error:
        raise ValueError(f"{error}{_explain_missing_unit(quantity, ' ; '.join(headings))}") from error
    if quantity is TIMES and are_round_trips(links.heading, sheet.notes):
        warnings.warn(
            f"{path.name} has round-trip times; half of each is used as the one-way latency", Notice, stacklevel=2
        )
        return {link: value / 2 for link, value in values.items()}
    return values


def _parse_links(
    links: Links, quantity: Quantity, factor: float | None, separator: str | None, given: str | None
) -> dict[tuple[int, int], float]:
    """Return the values of the cells that have one."""
    decimal = find_decimal_sign(links.cells.values(), separator, given)
    values = {}
    for (sender, receiver), cell in links.cells.items():
        value = parse_cell(cell, quantity, factor, decimal, is_own=sender == receiver)
        if value is not None:
            values[sender, receiver] = value
    return values


def _explain_missing_unit(quantity: Quantity, headings: str) -> str:
    """Return the end of the error for a number without a unit."""
    if list_units(quantity, headings):
        return "; the header and the titles name several units: keep one, or add the unit to each number"
    if quantity is RATES and explain_bytes(headings):
        return explain_bytes(headings)
    return "; add the unit to each number, or name it in the header or in a line above"
