"""One thread of torch, as every experiment asks: the last bits of a sum depend on how many there are."""

from collections.abc import Iterator

import pytest
import torch


@pytest.fixture(autouse=True)
def _one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


CASES_OF = {
    "test_bytes_are_known_before_the_run": {"name"},
    "test_it_computes_its_equations": {"name", "case"},
    "test_no_answer_is_kept_beyond_its_step": {"name"},
    "test_one_node_alone_is_plain_torch": {"name", "case"},
    "test_real_ranks_give_the_same_bits": {"name", "case"},
    "test_the_mean_is_kept_whatever_is_compressed": {"compression"},
    "test_the_mean_moves_by_the_mean_gradient": {"name"},
    "test_the_mean_stays_whatever_is_compressed_and_however_it_diverges": {"compression"},
}
"""Tests that cross cases with optimizers, types and graphs, and the parameters that make the case."""


def find_case(item: pytest.Item) -> tuple[object, ...] | None:
    """What sets a test's case apart from others that are crossed with the same; None if nothing is crossed."""
    if item.path.parent.name not in ("contract", "wrapping") or not hasattr(item, "callspec"):
        return None
    params: dict[str, object] = item.callspec.params
    names = CASES_OF.get(item.originalname, set())  # type: ignore[attr-defined]
    if not names or not names <= params.keys():
        names = params.keys() - {"wire"} if "wire" in params else set()
    return tuple(id(params[name]) for name in sorted(names)) or None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run each case in one combination, the next case in the next one, and leave the others to `make test-long`.

    What is crossed are the parameters of CASES_OF, and the transports of tests that compare ranks with the simulator.
    """
    tests: dict[str, dict[tuple[object, ...], list[pytest.Item]]] = {}
    for item in items:
        if (case := find_case(item)) is not None:
            tests.setdefault(item.nodeid.partition("[")[0], {}).setdefault(case, []).append(item)
    for cases in tests.values():
        for number, combinations in enumerate(cases.values()):
            for place, item in enumerate(combinations):
                if place != number % len(combinations):
                    item.add_marker(pytest.mark.long)
