"""The running statistics of an evaluated, saved or exported model are those of its parameters."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.config.registry import METHODS, class_of
from decentral.experiment.exporting.export import load_run_models, select_model
from tests.experiment.checkpoint.runs import Place
from tests.experiment.notices import OF_SOME_METHODS, TARGETS, ignore
from tests.experiment.preparation.local_settings.methods import choose_settings

pytestmark = ignore(TARGETS)

WALKING = [name for name in METHODS if name != "ddp" and class_of(name).model_walks]
ASYNCHRONOUS = [name for name in METHODS if name != "ddp" and class_of(name).is_asynchronous is True]
RARELY = {"participation": 0.3}
CASES: dict[str, dict[str, Any]] = {
    **{name: choose_settings(name) for name in (*WALKING, *ASYNCHRONOUS)},
    "server": {"algorithm": {"name": "fedavg", "every": 2}, "topology": "star", **RARELY},
    "gossip": {"algorithm": "dsgd", **RARELY},
    "no minibatches": {"algorithm": {"name": "local-descent", "every": 2, "gradient": "full"}},
}
QUICK = ("mcgd", "async-sgd", "server")


def build() -> nn.Module:
    """The first norm sees the data itself, and the second is frozen."""
    return nn.Sequential(nn.BatchNorm1d(2, momentum=0.01), nn.BatchNorm1d(2).eval(), nn.Linear(2, 2))


def load() -> tuple[Tensor, ...]:
    noise = torch.randn(600, 2, generator=torch.Generator().manual_seed(0))
    inputs, targets = 5 + 2 * noise, (noise.sum(1) > 0).long()
    return inputs[:512], targets[:512], inputs[512:], targets[512:]


def build_place(folder: Path, case: str) -> Place:
    own = {"model": f"{__name__}:build", "data": f"{__name__}:load", "partition": "iid", "optimizer": {"lr": 0.05}}
    return Place(
        folder, **own | CASES[case] | {"rounds": 8, "evaluate_every": 8, "checkpoint": {"every": 4}, "diagnostics": []}
    )


@pytest.mark.parametrize("case", [pytest.param(case, marks=[pytest.mark.long] * (case not in QUICK)) for case in CASES])
@ignore("--model best. round 4 was not evaluated")
@ignore(*OF_SOME_METHODS)
def test_a_model_that_no_node_has_followed_has_the_statistics_of_the_data(case: str, tmp_path: Path) -> None:
    """The mean statistics of nodes that have seen few batches each do not fit a token's model."""
    run = build_place(tmp_path, case).simulate("run")
    for checkpoint in (None, "round-4"):
        source = load_run_models(run, checkpoint)
        for which in ("average", "best")[bool(checkpoint) and source.model_walks :]:
            model, _ = select_model(source, which)
            torch.testing.assert_close(model["0.running_mean"], torch.full((2,), 5.0), atol=0.6, rtol=0)
            torch.testing.assert_close(model["0.running_var"], torch.full((2,), 4.0), atol=1.2, rtol=0)
            assert not model["1.running_mean"].any()


def test_ranks_that_resume_have_the_statistics_of_an_unbroken_simulation(tmp_path: Path) -> None:
    place = build_place(tmp_path, "mcgd")
    whole = place.simulate("whole")
    place.simulate("run", rounds=4)
    resumed = place.on_ranks("run", resume="", wire="shared-memory")
    for which in ("average", "node=1"):
        first, second = (select_model(load_run_models(run, None), which)[0] for run in (whole, resumed))
        torch.testing.assert_close(first, second, atol=0, rtol=0)
