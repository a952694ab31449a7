"""Tables with a line for each pair of nodes, or with a line for each host."""

import warnings
from collections.abc import Collection, Sequence

from decentral.config.link_tables.cells import Entry, Links, is_amount, is_empty, is_value
from decentral.config.link_tables.headings import (
    HOST_WORDS,
    find_roles,
    has_name,
    has_unit,
    is_other_measure,
    names_quantity,
)
from decentral.config.link_tables.names import (
    are_names,
    is_numbering,
    simplify_name,
    to_node_name,
)
from decentral.config.link_tables.sheets import Sheet
from decentral.config.units import RATES, TIMES, Quantity, is_unit, split_amount
from decentral.errors import Notice

_SHOWN_NAMES = 8


def find_pair_columns(sheet: Sheet, nodes: int) -> tuple[int, int] | None:
    """Return the columns of senders and receivers; None unless the table has a line for each pair.

    Raises:
        ValueError: it may as well be a matrix.
    """
    roles = find_roles(sheet.header) if sheet.has_headings or len(sheet.header) == 3 else None
    if max(sheet.width, len(sheet.header) if roles else 0) < 3 or not sheet.rows:
        return None
    has_index = sheet.header[:1] == [""] and sheet.width > 3 and is_numbering(sheet.list_column(0))
    columns = roles or ((1, 2) if has_index else (0, 1))
    senders = sheet.list_column(columns[0])
    receivers = sheet.list_column(columns[1])
    if sheet.names_rows_in_header and len(sheet.rows) == nodes and {*sheet.list_column(0)} <= {*sheet.header}:
        return None
    if not all(map(is_value, receivers)) and not any(map(is_amount, receivers)):
        # The second column of a list of hosts may name their sites.
        are_hosts = len(senders) == len({*senders}) == nodes and {*senders}.isdisjoint(receivers)
        return None if are_hosts and not roles else columns
    if sheet.names_rows_in_header:
        return None
    if roles and senders[0] and receivers[0] and not sheet.is_square(nodes):
        return roles
    return columns if _are_numbered_pairs(sheet, columns, nodes) else None


def _are_numbered_pairs(sheet: Sheet, columns: tuple[int, int], nodes: int) -> bool:
    """Return whether two columns have the numbers of nodes; raises ValueError if they may as well have values."""
    senders = [to_node_name(text) for text in sheet.list_column(columns[0])]
    receivers = [to_node_name(text) for text in sheet.list_column(columns[1])]
    numbers = list({*senders, *receivers})
    if not all(number.isdecimal() for number in numbers):
        return False
    measures = [column for column, heading in enumerate(sheet.header) if _is_measure(heading)]
    is_announced = sheet.has_headings and bool(measures) and {*measures}.isdisjoint(columns)
    if is_announced and not sheet.is_square(nodes):
        return len(numbers) == nodes or len({*senders}) < len(senders)  # else hosts, with a count of something
    if len(numbers) != nodes or not is_numbering(numbers) or any(map(str.__eq__, senders, receivers)):
        return False
    if is_announced or find_roles(sheet.header) is not None:
        return True
    if sheet.width > 3:
        return False
    has_unit_once = all(map(_find_unit, sheet.list_column(2)))
    if sheet.is_square(nodes) and not has_unit_once:
        raise ValueError(
            "found numbers that may be a matrix, or a line for each pair; write the header from,to,UNIT above pairs, "
            "or the names of the nodes above and beside a matrix"
        )
    return True


def read_pairs(sheet: Sheet, columns: tuple[int, int], quantity: Quantity, nodes: int, source: str) -> Links:
    """Read a table with a line for each pair, in one direction or in both.

    Args:
        columns: those of the senders and of the receivers.
        source: name of the file, for notices.

    Raises:
        ValueError: it names another number of nodes, or has different values for one link.
    """
    senders = map(to_node_name, sheet.list_column(columns[0]))
    receivers = map(to_node_name, sheet.list_column(columns[1]))
    pairs = list(zip(senders, receivers, strict=True))
    for row, pair in zip(sheet.rows, pairs, strict=True):
        if not all(pair):
            raise ValueError(f"found no sender or no receiver in line {row.line}; name both, or remove the line")
    names, numbers = _number_nodes([name for pair in pairs for name in pair], nodes)
    values, heading = _choose_values(sheet, columns, quantity)
    cells: dict[tuple[int, int], Entry] = {}
    for (sender, receiver), cell in zip(pairs, values, strict=True):
        earlier = cells.setdefault((numbers[sender], numbers[receiver]), cell)
        if earlier.text != cell.text:
            raise ValueError(
                f"found the link from {sender} to {receiver} in {earlier.where} and, with another value, in "
                f"{cell.where}; keep one of them"
            )
    if not is_numbering(names):
        warnings.warn(f"{source}: nodes 0 to {nodes - 1} are {_list_names(names)}", Notice, stacklevel=2)
    return Links(cells, heading)


def is_host_list(sheet: Sheet, nodes: int) -> bool:
    """Return whether a table that is no list of pairs has one value for each host, and not a row of a matrix.

    Raises:
        ValueError: it may be either.
    """
    if nodes < 2 or not sheet.rows or sheet.names_rows_in_header:
        return False
    if len(sheet.rows) == 1:
        return len(_list_values_across(sheet)) == nodes
    first_column = sheet.list_column(0)
    has_names = are_names(first_column) or is_numbering(first_column)
    if (has_names or sheet.get_heading(0).lower() in HOST_WORDS) and _announces_hosts(sheet, nodes):
        return True
    if nodes == sheet.width == 2 and is_numbering(first_column):
        to_second, own_line = sheet.list_column(1)
        if is_amount(own_line) and own_line != "0" and to_second != first_column[1]:
            raise ValueError(
                "found numbers that may be a matrix, or two numbered hosts; write the header host,UNIT above hosts, or "
                "the names of the nodes above and beside a matrix"
            )
    if sheet.is_square(nodes) or (
        len(sheet.header) >= nodes and len(sheet.header) > sheet.width and sheet.has_headings
    ):
        return False
    columns = [column for column in range(has_names, sheet.width) if any(map(is_amount, sheet.list_column(column)))]
    if len(columns) != 1:
        return False
    if any(all(map(is_empty, sheet.list_column(column))) for column in range(has_names, sheet.width)):
        return False  # a matrix with few values
    # The lower triangle of two nodes has one value too, in its second row.
    first_value = sheet.list_column(columns[0])[0]
    return nodes > 2 or not (is_empty(first_value) or first_value == "0")


def _announces_hosts(sheet: Sheet, nodes: int) -> bool:
    """Return whether the header names a column of rates or latencies, or a column of hosts beside one other."""
    if len(sheet.header) == 2 and sheet.header[0].lower() in HOST_WORDS:
        return sheet.has_headings or _is_measure(sheet.header[1])
    if not sheet.has_headings:
        return False
    headings = sheet.header[1:]
    is_named = any(has_name(quantity, heading) for quantity in (RATES, TIMES) for heading in headings)
    if not is_named and sum(map(_is_measure, headings)) != 1:
        return False
    # Above a matrix, such words are a title that happens to have a field for each column.
    is_title = sheet.separator is None or len(sheet.header[0].split()) > 1
    return not (is_title and sheet.is_square(nodes))


def read_hosts(sheet: Sheet, quantity: Quantity, nodes: int) -> Links:
    """Read a table with the rate of each host's own line.

    Raises:
        ValueError: latencies are asked for, or the hosts are not the nodes.
    """
    if quantity is not RATES:
        raise ValueError("found one value for each host; required for latencies: a matrix, or a line for each pair")
    if len(sheet.rows) == 1:
        values = [Entry(text, f"line {sheet.rows[0].line}") for text in _list_values_across(sheet)]
        heading = " ".join([*sheet.header[:-nodes], *sheet.rows[0].fields[:-nodes]])
        return Links({(node, node): cell for node, cell in enumerate(values)}, heading)
    if len(sheet.rows) != nodes:
        raise ValueError(f"found bandwidths of {len(sheet.rows)} hosts; required: a line for each of the {nodes} nodes")
    names = sheet.list_column(0)
    is_numbered = sheet.width > 1 and is_numbering(names)
    values, heading = _choose_values(sheet, [0] if is_numbered or are_names(names) else [], quantity)
    if is_numbered:
        values = [values[names.index(name)] for name in sorted(names, key=float)]
    return Links({(node, node): cell for node, cell in enumerate(values)}, heading)


def _list_values_across(sheet: Sheet) -> list[str]:
    """Return the amounts of a table's only row; none if it has gaps."""
    fields = sheet.rows[0].fields
    values = fields if is_value(fields[0]) else fields[1:]
    return values if all(map(is_amount, values)) else []


def _is_measure(heading: str) -> bool:
    return names_quantity(RATES, heading) or names_quantity(TIMES, heading)


def _find_unit(text: str) -> str:
    amount = split_amount(text)
    return amount.unit if amount else ""


def _number_nodes(spellings: Sequence[str], nodes: int) -> tuple[list[str], dict[str, int]]:
    """Return the names of the nodes, and the node of each spelling: numbers in their order, names in the file's."""
    distinct = list(dict.fromkeys(spellings))
    if all(name.isdecimal() for name in distinct):
        distinct.sort(key=int)
    first_spellings: dict[str, str] = {}
    for name in distinct:
        first_spellings.setdefault(simplify_name(name), name)
    names = list(first_spellings.values())
    if len(names) != nodes:
        raise ValueError(
            f"found a line for each pair, with {len(names)} nodes ({_list_names(names)}); required: {nodes} nodes"
        )
    return names, {name: names.index(first_spellings[simplify_name(name)]) for name in distinct}


def _choose_values(sheet: Sheet, name_columns: Collection[int], quantity: Quantity) -> tuple[list[Entry], str]:
    """Return the cells and the heading of the column that has the quantity."""
    columns = {}
    for column in range(sheet.width):
        texts = sheet.list_column(column)
        units = sheet.list_column(column + 1)
        if any(units) and all(is_unit(unit) for unit in units if unit) and {*units} != {"us"}:
            texts = [f"{text} {unit}".strip() for text, unit in zip(texts, units, strict=True)]
        if column not in name_columns and any(map(is_amount, texts)):
            columns[column] = texts
    measures = [column for column in columns if not is_other_measure(sheet.get_heading(column))]
    named = [
        column
        for column in measures
        if names_quantity(quantity, sheet.get_heading(column))
        or any(quantity.find_factor(_find_unit(text)) for text in columns[column])
    ]
    candidates = named or [column for column in measures if not _is_measure(sheet.get_heading(column))]
    if not candidates:
        raise ValueError(f"found no column with {quantity.example}; add one, with its unit in the header")
    if len(candidates) > 1:
        titles = _list_names([sheet.get_heading(column) or f"column {column + 1}" for column in candidates])
        raise ValueError(f"found several columns that may hold {quantity.example} ({titles}); keep one of them")
    (chosen,) = candidates
    if sheet.separator == "," and sheet.width > len(sheet.header) > chosen:  # as with decimal commas
        line = next(row.line for row in sheet.rows if len(row.fields) == sheet.width)
        raise ValueError(f"found {sheet.width} fields in line {line}; required: the {len(sheet.header)} of the header")
    cells = [Entry(text, f"line {row.line}") for text, row in zip(columns[chosen], sheet.rows, strict=True)]
    if not sheet.has_headings:
        return cells, " ".join(sheet.header)
    heading = sheet.get_heading(chosen)
    return cells, heading if has_unit(quantity, heading) else f"{sheet.get_heading(0)} {heading}".strip()


def _list_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - _SHOWN_NAMES} more" if len(names) > _SHOWN_NAMES else ""
    return ", ".join(names[:_SHOWN_NAMES]) + more
