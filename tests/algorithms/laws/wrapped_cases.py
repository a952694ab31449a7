"""Arguments of `wrap` for every method of the registry that it takes, whatever the kind of its loop."""

from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import pytest

from decentral.algorithms import ROBUST_METHODS
from decentral.config.registry import METHODS, class_of
from decentral.integrations.loop.arguments import settings
from decentral.integrations.loop.session import Session
from decentral.runtime.coordination.barrier import Place
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.every_method import Loop, in_sessions
from tests.integrations.loop.registry_script import ELSEWHERE, REFUSALS

NODES = 3
LEFT_OUT = REFUSALS | ELSEWHERE | {"gt-hsgd": "repeats each minibatch, which needs a closure"}
"""Methods that these cases lack, each with the reason."""

STREAMING = {"name": "streaming", "outer_momentum": "auto"}  # which gives it a state that loads and resets concern
CASES: dict[str, dict[str, Any]] = {
    **{name: build_wrap_arguments(name) for name in METHODS if name not in LEFT_OUT},
    "dsgd, overlapped": {"algorithm": {"name": "dsgd", "order": "adapt-while-communicate"}},
    "dsgd, mixing first": {"algorithm": {"name": "dsgd", "order": "combine-then-adapt"}},
    "streaming": build_wrap_arguments("streaming") | {"algorithm": STREAMING},
    "streaming, auto": {"algorithm": "streaming", "topology": "auto"},
    "streaming, 2 bits": {"algorithm": STREAMING | {"bits": 2, "fragment": 8}, "topology": "path"},
    "streaming, scheduled": {"algorithm": STREAMING | {"schedule": {"fragments_per_step": 1, "delay": 2}}},
    "streaming, passes": {"algorithm": STREAMING | {"schedule": {"pass_steps": 1}}},
    "qg-dsgdm, pairwise": {"algorithm": {"name": "qg-dsgdm", "mixer": "pairwise"}},
}
FURTHER_STREAMS = ("streaming, auto", "streaming, 2 bits", "streaming, passes")
"""They load weights, and begin and end their loops, as `streaming` or `streaming, scheduled` does."""


def mark_if_further(name: str) -> list[pytest.MarkDecorator]:
    """Return the marks of a case: `make test` has no FURTHER_STREAMS."""
    return [pytest.mark.long] if name in FURTHER_STREAMS else []


def list_cases(names: Iterable[str]) -> list[Any]:
    return [pytest.param(name, marks=mark_if_further(name)) for name in names]


def has_own_loop(name: str) -> bool:
    """Return whether a case runs in a loop of the script's own length, and not only in `optimizer.steps`."""
    return not class_of(name.split(",")[0]).works_on_request


def is_asynchronous(name: str) -> bool:
    """Return whether the ranks of a case step at their own pace."""
    algorithm = CASES[name]["algorithm"]
    if isinstance(algorithm, dict) and "schedule" in algorithm:
        return False
    mixer = algorithm.get("mixer") if isinstance(algorithm, dict) else None
    return bool(class_of(mixer if isinstance(mixer, str) else name.split(",")[0]).is_asynchronous)


def count_ranks(name: str) -> int:
    """Return two, unless a third rank can lag or be without a token, or the method needs two neighbors."""
    needs_two_neighbors = name.split(",")[0] in (
        *ROBUST_METHODS,
        "sgp",
        "relay-sgd",
    )  # for unequal weights, and to relay
    return NODES if is_asynchronous(name) or not has_own_loop(name) or needs_two_neighbors else 2


def run_on_ranks(work: Callable[[Session], Any], ranks: int = NODES) -> list[Any]:
    """Return `work(session)` of each rank. The ranks are threads."""
    # That context has a lock for the process, within which the ranks of `topology: auto` would wait for each other.
    with patch.object(settings, "rewrite_options_in_warnings", nullcontext):
        return in_sessions(work, ranks, wire="shared-memory")


def take_steps(loop: Loop, steps: int) -> None:
    """Train in one loop of `optimizer.steps`."""
    optimizer: Any = loop.optimizer
    for step in optimizer.steps(steps):
        loop.train([step])


def impatient_place(name: str, call: str, patience_s: float, **rules: Any) -> Place:
    """Return a place at which ranks wait only a moment for one that stands still."""
    return Place(name, call, min(patience_s, 0.1), **rules)
