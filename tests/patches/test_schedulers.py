"""The search for an optimizer's schedulers among the objects of the process."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from typing import Any

import pytest
import torch
from torch.optim import SGD
from torch.optim.lr_scheduler import ChainedScheduler, SequentialLR, StepLR

from decentral.patches.schedulers import count_steps, find_schedulers, mark_as_stepped


def create_optimizer() -> SGD:
    return SGD([torch.nn.Parameter(torch.zeros(1))], 0.1)


def test_a_scheduler_of_two_bases_is_found_once_and_for_its_own_optimizer() -> None:
    class Left(StepLR): ...

    class Right(StepLR): ...

    class Both(Left, Right): ...

    own, other = Both(create_optimizer(), 1), StepLR(create_optimizer(), 1)
    assert find_schedulers([own.optimizer]) == [own]
    assert find_schedulers([other.optimizer]) == [other]


def test_another_thread_can_finish_a_tuple_during_the_search() -> None:
    """CPython raises SystemError if something else refers to a tuple that it is still building."""
    has_begun, is_searching = Event(), Event()

    def count() -> Iterator[int]:
        yield 1
        has_begun.set()
        assert is_searching.wait(20)
        yield 2

    class Pausing(StepLR):
        def __getattribute__(self, name: str) -> Any:
            if name == "optimizer" and has_begun.is_set():
                is_searching.set()
                built.exception(20)
            return super().__getattribute__(name)

    optimizer = create_optimizer()
    scheduler = Pausing(optimizer, 1)
    with ThreadPoolExecutor(1) as pool:
        built = pool.submit(tuple, count())
        assert has_begun.wait(20)
        assert find_schedulers([optimizer]) == [scheduler]
    assert built.result() == (1, 2)


@pytest.mark.parametrize("combine", [ChainedScheduler, lambda parts: SequentialLR(parts[0].optimizer, parts, [1])])
def test_a_combined_scheduler_is_found_without_its_parts_and_steps_without_a_warning(combine: Any) -> None:
    optimizer = create_optimizer()
    scheduler = combine([StepLR(optimizer, 1), StepLR(optimizer, 2)])
    assert find_schedulers([optimizer]) == [scheduler]
    mark_as_stepped(optimizer)
    for _ in range(3):
        scheduler.step()
    assert count_steps(scheduler) == 3
