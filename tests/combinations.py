"""Combinations of parameters: several in one test, and which of them `make test` leaves to `make test-long`."""

from collections.abc import Callable, Iterable
from functools import wraps
from inspect import signature
from itertools import product
from typing import Any

import pytest


def for_each(**parameters: Iterable[Any]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Run a test with every combination of these parameters, as one test; a failure names its combination.

    pytest spends 10 ms on each test, more than many of them need.
    """
    combinations = [dict(zip(parameters, values, strict=True)) for values in product(*parameters.values())]

    def decorate(test: Callable[..., None]) -> Callable[..., None]:
        @wraps(test)
        def run(**given: Any) -> None:
            for combination in combinations:
                try:
                    test(**given, **combination)
                except Exception as error:
                    error.add_note(f"with {combination}")
                    raise

        whole = signature(test)
        others = [parameter for name, parameter in whole.parameters.items() if name not in parameters]
        run.__signature__ = whole.replace(parameters=others)  # type: ignore[attr-defined]
        return run

    return decorate


def select_diagonal(cases: list[pytest.Function]) -> list[pytest.Function]:
    """Return few cases among which every value of every parameter occurs, each about equally often."""
    values = {case: {(name, id(value)) for name, value in case.callspec.params.items()} for case in cases}
    uses = dict.fromkeys(set().union(*values.values()), 0)

    def rank_case(case: pytest.Function) -> tuple[int, int]:
        counts = [uses[value] for value in values[case]]
        return counts.count(0), -sum(counts)

    selected = []
    while 0 in uses.values():
        selected.append(max(cases, key=rank_case))
        for value in values[selected[-1]]:
            uses[value] += 1
    return selected


def select_cases(cases: list[pytest.Function], *ids: str, every: int = 1) -> list[pytest.Function]:
    """Return the cases with these ids, or else every n-th one. An id that no case has selects all, so none is lost."""
    if not ids:
        return cases[::every]
    named = [case for case in cases if case.callspec.id in ids]
    return named if len(named) == len(ids) else cases


SELECTORS: dict[str, Callable[..., list[pytest.Function]]] = {"diagonal": select_diagonal, "long_except": select_cases}


def mark_long_cases(items: list[pytest.Item]) -> None:
    """Mark as long the cases that a test's marker `diagonal` or `long_except` does not select."""
    tests: dict[str, list[pytest.Function]] = {}
    for item in items:
        if isinstance(item, pytest.Function) and not item.get_closest_marker("long"):
            tests.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for cases in tests.values():
        for name, select in SELECTORS.items():
            if marker := cases[0].get_closest_marker(name):
                for case in set(cases) - set(select(cases, *marker.args, **marker.kwargs)):
                    case.add_marker(pytest.mark.long)
