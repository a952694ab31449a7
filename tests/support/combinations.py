"""Combinations of parameters: several in one test, and which of them `make test` leaves to `make test-long`."""

from collections.abc import Callable, Iterable, Sequence
from functools import wraps
from inspect import signature
from itertools import product
from typing import Any, Protocol

import pytest

Test = Callable[..., None]


class Case(Protocol):
    """One set of a test's parameters, as pytest keeps it in `item.callspec`."""

    id: str
    params: dict[str, object]
    marks: list[pytest.Mark]


def for_each(**parameters: Iterable[Any]) -> Callable[[Test], Test]:
    """Run a test with every combination of these parameters, as `for_each_row` does with rows."""
    return for_each_row([*parameters], product(*parameters.values()))


def for_each_row(names: str | Sequence[str], rows: Iterable[Any]) -> Callable[[Test], Test]:
    """Like `pytest.mark.parametrize`, but all rows are one test; a failure names its row.

    pytest spends more time on a test than many rows need. Each row has an empty `tmp_path` of its own, and all other
    fixtures are shared.
    """
    cases = [{names: row} if isinstance(names, str) else dict(zip(names, row, strict=True)) for row in rows]
    assert cases

    def decorate(test: Test) -> Test:
        @wraps(test)
        def run(**given: Any) -> None:
            for number, case in enumerate(cases):
                fixtures = dict(given)
                if "tmp_path" in given:
                    fixtures["tmp_path"] = given["tmp_path"] / f"row{number}"
                    fixtures["tmp_path"].mkdir()
                try:
                    test(**fixtures, **case)
                except BaseException as error:  # the failure of `pytest.raises` is no Exception
                    error.add_note(f"in row {number}: {case!r:.500}")
                    raise

        whole = signature(test)
        others = [parameter for name, parameter in whole.parameters.items() if name not in cases[0]]
        run.__signature__ = whole.replace(parameters=others)  # type: ignore[attr-defined]
        return run

    return decorate


def select_diagonal(cases: list[Case]) -> list[Case]:
    """Return few cases among which every value of every parameter occurs, each about equally often."""
    values = [{(name, id(value)) for name, value in case.params.items()} for case in cases]
    uses = dict.fromkeys(set().union(*values), 0)

    def rank_case(number: int) -> tuple[int, int]:
        counts = [uses[value] for value in values[number]]
        return counts.count(0), -sum(counts)

    selected = []
    while 0 in uses.values():
        best = max(range(len(cases)), key=rank_case)
        selected.append(cases[best])
        for value in values[best]:
            uses[value] += 1
    return selected


def select_once_for_each(cases: list[Case], *names: str) -> list[Case]:
    """Return one case for each value of the named parameters; the other parameters take turns."""
    groups: dict[tuple[int, ...], list[Case]] = {}
    for case in cases:
        groups.setdefault(tuple(id(case.params[name]) for name in names), []).append(case)
    return [group[number % len(group)] for number, group in enumerate(groups.values())]


def select_named(cases: list[Case], *ids: str, every: int = 1) -> list[Case]:
    """Return the cases with these ids, or else every n-th one."""
    if missing := set(ids) - {case.id for case in cases}:
        raise ValueError(f"long_except names {sorted(missing)}, but the cases are {[case.id for case in cases]}")
    return [case for case in cases if case.id in ids] if ids else cases[::every]


SELECTORS: dict[str, Callable[..., list[Case]]] = {
    "diagonal": select_diagonal,
    "once_for_each": select_once_for_each,
    "long_except": select_named,
}


def is_long(case: Case) -> bool:
    return any(mark.name == "long" for mark in case.marks)


def mark_long_cases(test: pytest.Item, cases: list[Case]) -> None:
    """Mark as long the cases that a test's marker of SELECTORS does not select."""
    for name, select in SELECTORS.items():
        if marker := test.get_closest_marker(name):
            candidates = [case for case in cases if not is_long(case)]
            selected = set(map(id, select(candidates, *marker.args, **marker.kwargs)))
            for case in candidates:
                if id(case) not in selected:
                    case.marks.append(pytest.mark.long.mark)
