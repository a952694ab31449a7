"""Converts edges as people paste them, `(0, 1)`, `[(0, 1), (1, 2)]` or `0 -> 1`, to lines of a table."""

import re

_GROUP = re.compile(r"[(\[]([^()\[\]]+)[)\]]")
_NUMBER = re.compile(r"(?<![\w.])\d[\d.]*")
_DATA = re.compile(r"\{['\"]|#")
_HEAD = re.compile(r"\s*(?:\w+\s*=\s*)?(?:[\w.]+|\{)?[(\[]")
_ARROW = re.compile(r"(?P<one_way>-+>|=+>|→)|<[-=]+>|↔|--+|\s[—–]\s")
_TARGET = re.compile(r"(?P<target>\S+?)[\s,;:]+(?P<weight>[-+]?[\d.]+(?:[eE][-+]?\d+)?)")


def unwrap_tuples(text: str) -> str:
    """Return the content of each pair of brackets as a line; the text itself if it does not begin with a bracket.

    Raises:
        ValueError: the brackets hold the labels of nodes, and no edges.
    """
    lines = [line for line in text.splitlines() if line.strip() and not line.lstrip().startswith(("#", "%"))]
    if not lines or not _HEAD.match(lines[0]):
        return text
    if any(len(_NUMBER.findall(_GROUP.sub("", line))) > 1 for line in lines if not _DATA.search(line)):
        return text  # the rows of a matrix, whose names are tuples
    pairs = [groups for line in lines if (groups := _GROUP.findall(line.partition("{")[0]))]
    if all(len(groups) == 2 for groups in pairs) and len({group for pair in pairs for group in pair}) < 2 * len(pairs):
        raise ValueError("its tuples recur, so they are nodes, but not every line is just two of them and their data")
    return "\n".join("\n".join(map(_unquote, _GROUP.findall(line))) for line in text.splitlines())


def _unquote(group: str) -> str:
    head, brace, data = group.partition("{")
    fields = [field.strip().strip("'\"") for field in head.split(",")]
    return f"{' '.join(fields)}{brace}{data}" if brace else ",".join(fields)


def replace_arrows(text: str) -> tuple[str, bool]:
    """Return the text with a tab for each arrow between two nodes, and whether arrows point from one to the other."""
    lines = text.splitlines()
    found = [_find_arrow(line) for line in lines if line.strip() and not line.lstrip().startswith(("#", "%"))]
    if not found or None in found:
        return text, False
    return "\n".join(map(_split_at_arrow, lines)), any(arrow is not None and arrow["one_way"] for arrow in found)


def _find_arrow(line: str) -> re.Match[str] | None:
    return _ARROW.search(line.partition("{")[0])


def _split_at_arrow(line: str) -> str:
    arrow = _find_arrow(line)
    if arrow is None or line.lstrip().startswith(("#", "%")):
        return line
    source, rest = line[: arrow.start()].strip(), line[arrow.end() :].strip().rstrip(";,")
    if _find_arrow(rest):  # several edges in a line, which the parser refuses
        return line
    weighted = _TARGET.fullmatch(rest)
    return f"{source}\t{rest}" if weighted is None else f"{source}\t{weighted['target']}\t{weighted['weight']}"
