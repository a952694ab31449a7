"""Names the rows of a sweep, so that a method has one row although its label shows the value of a swept option."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence

from decentral.experiment.results.comparison import Comparison

_PART = re.compile(r"\(no paper\)|(?:in|on) \d+ \w+|(?:under|every) \S+|\S+")
"""A word of a label, or the words that describe one setting together."""


def unify_names(comparisons: Sequence[Comparison], names: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
    """Give each method the same name in all cells of a sweep: those parts of its name that all cells have.

    A method is the same in two cells if it has the same algorithm and the same place in the experiment. Its names stay
    as they are if they have nothing in common, as labels of the user may not.

    Args:
        comparisons: that of each cell.
        names: for each cell, the name in the table of each method, by its name in the comparison.
    """
    occurrences: dict[tuple[bool, int, str], list[tuple[int, str]]] = {}
    for cell, comparison in enumerate(comparisons):
        places: Counter[bool] = Counter()
        for method in comparison.methods:
            place = (method.baseline, places[method.baseline], method.algorithm)
            occurrences.setdefault(place, []).append((cell, method.name))
            places[method.baseline] += 1
    unified: list[dict[str, str]] = [{} for _ in comparisons]
    for cells in occurrences.values():
        own_names = [names[cell][name] for cell, name in cells]
        common = _find_common_parts(own_names)
        taken = {name for cell, _ in cells for name in unified[cell].values()}
        for (cell, name), own_name in zip(cells, own_names, strict=True):
            unified[cell][name] = _number(common or own_name, taken)
    return unified


def _find_common_parts(names: Sequence[str]) -> str:
    if len(set(names)) == 1:
        return names[0]
    first, *others = (_PART.findall(name) for name in names)
    return " ".join(part for part in first if all(part in other for other in others))


def _number(name: str, taken: set[str]) -> str:
    """Return a name, followed by a number if another method has it."""
    numbered = (f"{name} {count}" for count in range(2, len(taken) + 2))
    return next(candidate for candidate in (name, *numbered) if candidate not in taken)
