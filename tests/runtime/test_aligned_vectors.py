"""One scalar before the other parameters, as in CLIP, must not make all of them copies on an accelerator.

That would cost 8 bytes a weight. Here the CPU is told to need alignment.
"""

from copy import deepcopy
from pathlib import Path
from threading import local
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.config.registry import METHODS
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import Objective, build_layout, flat_parameters
from decentral.integrations.loop.session import Session
from decentral.interface import alignment
from decentral.interface.alignment import ALIGNMENT, clone_vector
from decentral.runtime import parameter_views
from decentral.runtime.parameter_views import ParameterViews
from decentral.runtime.replica.flat_model import FlatModel
from tests.algorithms.laws.methods import build_settings, prepare_run
from tests.experiment.checkpoint.runs import Place, models
from tests.integrations.loop.every_method import CASES, Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.support.combinations import for_each_row

SCALED = f"{__name__}:Scaled"
OTHER_POINTS = {"gt-hsgd", "lead-lsvrg", "diff2", "fedspeed", "feddf"}
"""Methods that compute gradients at further vectors, such as an earlier model, whose addresses torch chooses."""


class Scaled(nn.Module):
    def __init__(self, inputs: int = 64, outputs: int = 10) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(()))
        self.layers = nn.Sequential(nn.Linear(inputs, 8), nn.Tanh(), nn.Linear(8, outputs))

    def forward(self, inputs: Tensor) -> Any:
        return self.scale * self.layers(inputs.flatten(1))


@pytest.fixture(autouse=True)
def device(monkeypatch: pytest.MonkeyPatch) -> local:
    """A thread counts as having an accelerator, unless it sets `is_cpu` of this object."""
    own = local()
    for module in (alignment, parameter_views):
        monkeypatch.setattr(module, "needs_alignment", lambda _: not getattr(own, "is_cpu", False))
    return own


def count_copied(module: nn.Module, vector: Tensor) -> int:
    """Return how many numbers of the parameters lie outside the vector; all must be aligned."""
    assert not any(parameter.data_ptr() % ALIGNMENT for parameter in module.parameters())
    memory = range(vector.data_ptr(), vector.data_ptr() + vector.nbytes)
    return sum(parameter.numel() for parameter in module.parameters() if parameter.data_ptr() not in memory)


@for_each_row(
    ("sizes", "dtype", "copied"),
    [
        ([64, 64, 3], torch.float32, 0),
        ([1, 64, 64], torch.float32, 1),
        ([1, 1, 64, 7], torch.float32, 2),
        ([5, 64], torch.bfloat16, 5),
        ([1, 64], torch.float64, 1),
        ([16, 1, 64], torch.float32, 17),
        ([64, 1, 16], torch.float32, 16),
    ],
)
def test_the_smaller_side_of_an_odd_parameter_is_copied(sizes: list[int], dtype: torch.dtype, copied: int) -> None:
    values = torch.arange(sum(sizes), dtype=dtype)
    module = nn.ParameterList(values.clone().split(sizes))
    flat = FlatModel(module, torch.optim.SGD(module.parameters()))
    assert count_copied(module, flat.x) == copied
    assert torch.equal(flat.x, values)
    assert torch.equal(flat_parameters(module), values)
    assert not flat.x._is_view()  # or an exchange would copy it


def test_parameters_are_aligned_in_any_vector_and_then_keep_their_memory() -> None:
    module = Scaled()
    layout = build_layout(module)
    views = ParameterViews([*module.parameters()], layout)
    plain = flat_parameters(module)
    placed = clone_vector(plain + 1, layout)
    for vector, copied in ((placed, 1), (plain, len(plain)), (placed, len(plain))):
        views.point_at(vector)
        assert count_copied(module, vector) == copied
        assert torch.equal(flat_parameters(module), vector)
    views.release()
    views.point_at(placed)
    assert count_copied(module, placed) == 1


@pytest.mark.long_except("streaming", "scaffold")
@IGNORE_NOTICES_OF_METHODS
@pytest.mark.parametrize("name", [name for name in METHODS if name != "ddp"])  # whose parameters are no views
def test_an_experiment_copies_the_scalar_alone(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ready = prepare_run(build_settings(name, model=SCALED, rounds=6))
    gradient = Objective.gradient
    copied = set()

    def count_after_gradient(objective: Objective, at: Tensor, *rest: Any) -> Any:
        answer = gradient(objective, at, *rest)
        copied.add(count_copied(objective.module, at))
        return answer

    monkeypatch.setattr(Objective, "gradient", count_after_gradient)
    simulate(ready, lambda _: None)
    assert (copied == {1}) == (name not in OTHER_POINTS)


@pytest.mark.parametrize("saves_on_cpu", [True, False])
def test_a_run_resumes_on_the_other_device(
    saves_on_cpu: bool, device: local, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = Place(tmp_path, model=SCALED, algorithm="qg-dsgdm", optimizer={"name": "sgd", "lr": 0.1}, rounds=7)
    device.is_cpu = saves_on_cpu
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)  # so that `auto` is the CPU by another name
    whole = models(place.simulate("run", device="cpu"))
    device.is_cpu = not saves_on_cpu
    assert models(place.simulate("run", resume="round-5", device="auto")) == whole


@pytest.mark.long_except("choco, overlapped")
@IGNORE_NOTICES_OF_METHODS
@pytest.mark.parametrize("name", CASES)
def test_nodes_on_different_devices_agree_and_resume_on_the_other(name: str, device: local) -> None:
    torch.manual_seed(0)
    initial = Scaled(12, 4).double()

    def work(session: Session) -> None:
        def start(module: nn.Module, is_cpu: bool) -> Loop:
            device.is_cpu = is_cpu
            optimizer = torch.optim.SGD(module.parameters(), 0.02)
            model, optimizer = session.wrap(module, optimizer, **CASES[name])
            return Loop(model, optimizer, session.find_wrapped(model))

        on_cpus = start(deepcopy(initial), is_cpu=True)
        on_cpus.train(range(7))
        first = start(deepcopy(initial), is_cpu=session.world.rank == 0)
        first.train(range(4))
        state = first.wrapped.saver.save()
        second = start(deepcopy(initial), is_cpu=session.world.rank != 0)
        second.model.load_state_dict(first.model.state_dict())
        second.wrapped.saver.load(state)
        second.train(range(4, 7))
        torch.testing.assert_close(flat_parameters(second.model), flat_parameters(on_cpus.model))
        if not device.is_cpu:
            assert count_copied(second.model, second.wrapped.model.x) == 1

    in_sessions(work, wire="gloo")  # shared memory would move the vectors, as it does on no accelerator
