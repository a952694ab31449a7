"""What does not go together in one experiment is refused or told."""

from pathlib import Path

import pytest

from decentral.config.loading import load_experiment
from decentral.errors import ConfigError, Notice
from decentral.experiment.tasks.task import build_task
from tests.experiment.notices import TARGETS, ignore

SPLIT = """\
import torch
from torch.nn.functional import cross_entropy
from decentral.data.loading import Data

def load():
    x, y = torch.randn(40, 3), torch.arange(40) % 2
    return Data(x[:20], y[:20], x[20:], y[20:], cross_entropy, classes=2, shards=tuple(torch.arange(20).chunk(4)))
"""
RUN = "{nodes: 4, rounds: 1, model: linear, algorithm: dsgd, topology: ring, batch_size: BATCH, data: DATA}"


def test_a_partition_of_data_that_comes_split_is_refused(tmp_path: Path) -> None:
    """The samples stay where the data has them, so `partition` would have no effect."""
    (tmp_path / "comes_split.py").write_text(SPLIT)
    file = tmp_path / "run.yaml"
    file.write_text(RUN.replace("DATA", "comes_split:load").replace("BATCH", "4"))
    assert [len(shard) for shard in build_task(load_experiment(file).experiment, 0).shards] == [5, 5, 5, 5]
    with pytest.raises(ConfigError, match="comes with its own split, one part for each node; remove partition"):
        build_task(load_experiment(file, ["partition=iid"]).experiment, 0)


def test_batches_larger_than_what_nodes_hold_are_told(tmp_path: Path) -> None:
    file = tmp_path / "run.yaml"
    file.write_text(RUN.replace("DATA", "digits").replace("BATCH", "500"))
    with pytest.warns(Notice, match=r"^4 of 4 nodes hold fewer samples than batch_size \(the fewest: \d+\)"):
        build_task(load_experiment(file).experiment, 0)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("batch", [16, 100_000], ids=["minibatches", "full gradients"])
def test_ordinary_batches_pass_in_silence(tmp_path: Path, batch: int) -> None:
    file = tmp_path / "run.yaml"
    file.write_text(RUN.replace("DATA", "digits").replace("BATCH", str(batch)))
    assert len(build_task(load_experiment(file).experiment, 0).shards) == 4


OWN = """\
import torch
from torch import nn

x = torch.linspace(-1, 1, 80).reshape(40, 2)

def load(targets="numbers", loss=None):
    from decentral.data.loading import Data
    y = x.sum(1) if targets == "numbers" else torch.arange(40) % 3
    found = x[:30], y[:30], x[30:], y[30:]
    return found if loss is None else Data(*found, {"fails": lambda a, b: a @ b, "float": lambda a, b: 0.5}[loss], None)

class Twice(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs), inputs

def build(inputs=2, outputs=1, last=None):
    if last == "tuple":
        return Twice(inputs, outputs)
    return nn.Sequential(nn.Linear(inputs, outputs), *([nn.Unflatten(1, (outputs, 1))] if last == "more" else []))
"""
CLASSES = "data={name: MODULE:load, targets: classes}"


@pytest.mark.parametrize(
    ("overrides", "told"),
    [
        (["model.outputs=2"], "returned (2, 2) for 2 samples; required: (2, 1), one value for each target of data"),
        (["model.last=tuple", "model.outputs=3"], "returned a tuple of (2, 3), (2, 2) for 2 samples; required: (2, 1)"),
        (["model.inputs=5"], "does not accept the samples of data MODULE:load, (2,) each"),
        ([CLASSES, "model.outputs=1"], "returned (2, 1) for 2 samples; required: (2, 3), one value for each class"),
        ([CLASSES, "model.outputs=3", "model.last=more"], "returned (2, 3, 1) for 2 samples; required: (2, 3)"),
        (["data.loss=fails", "model.outputs=3"], "loss of data MODULE:load failed for outputs (2, 3) and targets (2,)"),
        (["data.loss=float"], "the loss of data MODULE:load is a float; a scalar tensor is required"),
    ],
)
@ignore(TARGETS)
def test_a_model_that_does_not_fit_the_data_is_refused(tmp_path: Path, overrides: list[str], told: str) -> None:
    module = f"fits_not_{abs(hash(tuple(overrides)))}"
    (tmp_path / f"{module}.py").write_text(OWN)
    file = tmp_path / "run.yaml"
    file.write_text(RUN.replace("DATA", f"{{name: {module}:load}}").replace("BATCH", "4"))
    changes = [f"model={{name: {module}:build}}", *(override.replace("MODULE", module) for override in overrides)]
    with pytest.raises(ConfigError) as refused:
        build_task(load_experiment(file, changes).experiment, 0)
    assert told.replace("MODULE", module) in str(refused.value)


def test_outputs_may_have_the_shape_of_the_targets_or_one_more_dimension(tmp_path: Path) -> None:
    (tmp_path / "fits_well.py").write_text(OWN)
    file = tmp_path / "run.yaml"
    file.write_text(RUN.replace("DATA", "{name: fits_well:load}").replace("BATCH", "4"))
    for last in ("null", "more"):
        changes = [f"model={{name: fits_well:build, last: {last}}}", "targets=numbers"]
        assert build_task(load_experiment(file, changes).experiment, 0).parameter_count == 3
