"""accelerate still keeps its state and its prepared objects where the patch looks for them."""

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState, GradientState, PartialState
from torch.utils.data import DataLoader

from decentral.patches.accelerate_state import list_prepared_loaders, list_prepared_models, use_state


@pytest.fixture
def accelerator() -> Iterator[Any]:
    yield Accelerator(cpu=True)
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


def test_all_views_of_the_state_change_within_the_context(accelerator: Any) -> None:
    with use_state(num_processes=3, process_index=2):
        assert (accelerator.num_processes, accelerator.process_index, accelerator.is_main_process) == (3, 2, False)
        assert PartialState().num_processes == 3
    assert (accelerator.num_processes, PartialState().process_index) == (1, 0)


def test_prepared_objects_are_listed(accelerator: Any) -> None:
    model, loader = accelerator.prepare(torch.nn.Linear(1, 1), DataLoader([1, 2]))
    assert list_prepared_models(accelerator) == [model]
    assert list_prepared_loaders(accelerator) == [loader]
