"""Prepares lists that Python has printed, or that people have pasted, for the reader of tables.

NetworkX saves labels and data as they print, so separators stand within them: `(0, 0) (0, 1) {'weight': 2}`. Its own
readers split such labels, and cannot read the `np.float64(0.5)` that it writes. `mask` hides these separators.
"""

import ast
import re
from typing import Any

from decentral.config.text_spellings import is_number

REMEDY = "save it with a `delimiter` that no name contains, such as a tab, or as GraphML"

MAX_DEPTH = 8
"""Of the brackets that are masked."""

_PRIVATE = 0xE000  # the first of Unicode's characters for private use
_MASK = {ord(sign): _PRIVATE + ord(sign) for sign in ' \t,;|#"()[]{}->'}
_UNMASK = {masked: plain for plain, masked in _MASK.items()}
_MASKED = re.compile("[\ue000-\ue07f]")
_MAPPING = re.compile(r"""\{['"](?:[^{}\n]|\{[^{}\n]*\})*\}""")
_BRACKETS = re.compile(r"[(\[{][^()\[\]{}\n]+[)\]}]")
_HASH_IN_NAME = re.compile(r"(?<=[^\W\d])#(?=\w)")
_NUMPY_SCALAR = re.compile(r"np\.(?:float|int|uint)\d+\((.*)\)")

_PASTED_HEAD = re.compile(r"(?:\w+\s*=\s*)?(?:[\w.]+|\{)?[(\[]")
_PASTED_EDGE = re.compile(r"[(\[]([^()\[\]]+)[)\]](?:[ \t:]+([\d.]+))?")
_ARROW = re.compile(r"(?P<one_way>-+>|=+>|→)|<[-=]+>|↔|--+|\s[—–]\s")
_TARGET = re.compile(r"(?P<target>\S+?)[\s,;:]+(?P<weight>[-+]?[\d.]+(?:[eE][-+]?\d+)?)")


def list_lines(text: str) -> list[str]:
    """Return the lines that are neither empty nor comments."""
    return [line for line in map(str.strip, text.splitlines()) if line and line[0] not in "#%"]


def mask(text: str) -> str:
    """Return a text in which each tuple, set and mapping is one word, as is a name such as `gpu#0`."""
    text = _HASH_IN_NAME.sub(_hide, _MAPPING.sub(_hide, text))
    for _ in range(MAX_DEPTH):
        outer = _BRACKETS.sub(_hide_collection, text)
        if outer == text:
            break
        text = outer
    return text


def _hide(match: re.Match[str]) -> str:
    return match[0].translate(_MASK)


def _hide_collection(match: re.Match[str]) -> str:
    is_remark = match[0][0] != "{" and "," not in match[0] and not _MASKED.search(match[0])  # as in `rate (Mbit/s)`
    return match[0] if is_remark else _hide(match)


def unmask(text: str) -> str:
    """Return the text that `mask` was given."""
    return text if text.isascii() else text.translate(_UNMASK)


def is_mapping(field: str) -> bool:
    """Return whether a field, masked or not, is the data of an edge."""
    return unmask(field[:2]) in ("{}", "{'", '{"')


def parse_mapping(text: str, where: str) -> dict[str, Any]:
    """Parse the data of an edge. Only literals are evaluated; other values stay text, which a weight must not be.

    Raises:
        ValueError: the text is no mapping by names.
    """
    fault = f"{where} has {text[:40]!r} after the edge"
    if text == "{}":
        return {}
    try:
        tree = ast.parse(text, mode="eval").body
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
        raise ValueError(fault) from error
    names = [getattr(key, "value", None) for key in getattr(tree, "keys", [None])]
    if not (isinstance(tree, ast.Dict) and all(isinstance(name, str) for name in names)):
        raise ValueError(f"{fault}, not a mapping by names")
    data = {}
    for name, value in zip(map(str, names), tree.values, strict=True):
        scalar = _NUMPY_SCALAR.fullmatch(ast.unparse(value)) if isinstance(value, ast.Call) else None
        try:
            data[name] = ast.literal_eval(scalar[1] if scalar else value)
        except (ValueError, TypeError, SyntaxError) as error:
            if name == "weight":
                raise ValueError(fault) from error
            data[name] = ast.unparse(value)
    return data


def unwrap_tuples(text: str) -> str:
    """Return a line for each edge of `(0, 1)` or `[(0, 1), (1, 2)]`; any other text as it is."""
    lines = list_lines(text)
    if not lines or not _PASTED_HEAD.match(lines[0]):
        return text
    # NetworkX sets one sign between two tuples that are nodes, and a third is no weight.
    rows = [re.split(r"[ \t,;|]", mask(line)) for line in lines]
    are_nodes = all(len(row) > 1 and all(row) for row in rows) and not all(is_number(row[1]) for row in rows)
    if are_nodes and not unmask("".join(rows[-1][2:3])).startswith(("(", "[")):
        return text
    edges = _PASTED_EDGE.findall(_MAPPING.sub(_hide, "\n".join(lines)))
    return "\n".join(
        ",".join(field.strip().strip("'\"") for field in (*ends.split(","), weight)) for ends, weight in edges
    )


def replace_arrows(text: str) -> tuple[str, bool]:
    """Return the text with a tab for each arrow of `0 -> 1`, and whether arrows point from one node to the other."""
    if not _ARROW.search(text):
        return text, False
    arrows = [_ARROW.search(mask(line) if "{" in line else line) for line in list_lines(text)]
    if 2 * arrows.count(None) >= len(arrows):
        return text, False
    return "\n".join(map(_split_at_arrow, text.splitlines())), any(arrow and arrow["one_way"] for arrow in arrows)


def _split_at_arrow(line: str) -> str:
    arrows = list(_ARROW.finditer(line.partition("{")[0]))
    if len(arrows) != 1 or line.lstrip().startswith(("#", "%")):  # the parser refuses several edges in a line
        return line
    source, rest = line[: arrows[0].start()].strip(), line[arrows[0].end() :].strip().rstrip(";,")
    if (weighted := _TARGET.fullmatch(rest)) and not _TARGET.fullmatch(source):  # in `host 0 -> host 1`, 1 is no weight
        rest = f"{weighted['target']}\t{weighted['weight']}"
    return source + "\t" + rest.replace(" {", "\t{", 1)
