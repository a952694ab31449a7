"""Names of nodes in a table of links."""

import re
from collections.abc import Sequence
from functools import lru_cache

from decentral.config.link_tables.cells import is_amount, is_value
from decentral.config.text_spellings import simplify_text

_WHOLE = re.compile(r"\d+[.](?:0{1,2}|0{4,})|\d[.]\d+e\+0\d")  # 1.000 may be a thousand


@lru_cache(maxsize=1 << 14)  # each name is compared with all columns
def simplify_name(name: str) -> str:
    """Return what the spellings of a node's name have in common, such as `East US` and `to east-us (ms)`."""
    if name.endswith(":"):  # as in the title "Table 1: rates"
        return name
    name = re.sub(r"^(?:from|to) |(?<=.)[(\[].*?[])]", "", simplify_text(to_node_name(name)))
    return re.sub(r"(?<!\d)[\W_]|[\W_](?!\d)", "", name)  # 10.1.11 is not 10.11.1


def find_column(name: str, columns: Sequence[str]) -> list[int]:
    """Return the positions of a name among others: of its own spelling, or else of those that are nearest to it."""
    for simplify in (str, simplify_text, simplify_name):
        wanted = simplify(name)
        if positions := [index for index, column in enumerate(columns) if wanted and simplify(column) == wanted]:
            return positions
    return []


def are_names(texts: Sequence[str]) -> bool:
    """Return whether all texts of a column are names; NA or x is one if another is no value."""
    return all(texts) and not any(map(is_amount, texts)) and not all(map(is_value, texts))


def to_node_name(text: str) -> str:
    """Return a name as it is, but a whole number in digits alone: NumPy writes node 1 as 1.0 or 1.000e+00."""
    return str(int(float(text))) if _WHOLE.fullmatch(text) and float(text) % 1 == 0 else text


def is_numbering(texts: Sequence[str]) -> bool:
    """Return whether texts are the numbers from 0 or from 1 on, in any order."""
    numbers = {*map(to_node_name, texts)}
    return any(numbers == {str(first + node) for node in range(len(texts))} for first in (0, 1))
