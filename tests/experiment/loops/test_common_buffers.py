"""Nodes of an experiment share a buffer that follows their samples, as DDP's ranks do."""

from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from decentral.experiment.exporting.export import load_run_models, select_model
from tests.experiment.checkpoint.runs import Place
from tests.experiment.notices import TARGETS, ignore

pytestmark = ignore(TARGETS)


class Centering(nn.Linear):
    """Its buffer is the first sample of the latest minibatch."""

    def __init__(self) -> None:
        super().__init__(2, 2)
        self.register_buffer("center", torch.zeros(2))

    def forward(self, inputs: Tensor) -> Tensor:
        outputs = super().forward(inputs - self.center)
        if self.training:
            self.center = inputs[0].clone()
        return outputs


def build() -> nn.Module:
    return Centering()


def load() -> tuple[Tensor, ...]:
    inputs = torch.randn(200, 2, generator=torch.Generator().manual_seed(0))
    targets = (inputs.sum(1) > 0).long()
    return inputs[:160], targets[:160], inputs[160:], targets[160:]


def build_place(folder: Path, algorithm: str) -> Place:
    own = {"model": f"{__name__}:build", "data": f"{__name__}:load", "partition": "iid", "algorithm": algorithm}
    clock = {"clock": {"gradient_s": 1.0}} if algorithm == "swift" else {}
    return Place(folder, **own | clock, rounds=6, evaluate_every=3, checkpoint={"every": 3}, diagnostics=[])


@pytest.mark.parametrize("algorithm", ["dsgd", "swift"])
def test_the_averaged_model_has_the_buffer_of_one_node(algorithm: str, tmp_path: Path) -> None:
    run = build_place(tmp_path, algorithm).simulate("run")
    for checkpoint in (None, "round-3"):
        models = load_run_models(run, checkpoint)
        averaged, first, second = (select_model(models, name)[0]["center"] for name in ("average", "node=0", "node=1"))
        assert (load()[0] == averaged).all(1).any()  # a sample, and no mean of samples
        assert torch.equal(first, averaged)
        assert torch.equal(second, first) == (algorithm == "dsgd")


def test_ranks_that_resume_have_the_buffers_of_an_unbroken_simulation(tmp_path: Path) -> None:
    place = build_place(tmp_path, "dsgd")
    whole = place.simulate("whole")
    place.simulate("run", rounds=3)
    resumed = place.on_ranks("run", resume="", wire="shared-memory")
    first, second = (select_model(load_run_models(run, None), "node=1")[0] for run in (whole, resumed))
    torch.testing.assert_close(first, second, atol=0, rtol=0)
