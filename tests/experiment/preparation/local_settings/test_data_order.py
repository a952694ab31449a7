"""The key `order` in runs: what nodes train on, with every kind of data, and after a resume."""

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.functional import cross_entropy

from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError, Notice
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.tasks.task import Task
from decentral.interface.peer import FullGradient
from tests.experiment.checkpoint.runs import Place, assert_same, models
from tests.experiment.notices import LAST_STEPS, TARGETS, ignore
from tests.experiment.preparation.local_settings.data_orders import ORDERS, PACED
from tests.experiment.preparation.local_settings.methods import FOUR_ROUNDS, PRIVATE
from tests.support.combinations import for_each

pytestmark = ignore(TARGETS)


DATA = """
import torch
from torch.utils.data import Dataset, IterableDataset

inputs = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
targets = inputs.argmax(1)

class Stored(Dataset):
    classes = [0, 1, 2, 3]

    def __len__(self):
        return 60

    def __getitem__(self, index):
        return inputs[index], targets[index]

class Stream(IterableDataset):
    classes = [0, 1, 2, 3]

    def __iter__(self):
        return zip(inputs, targets)

def tensors():
    return inputs, targets, inputs[:20] * 2, targets[:20]

def stored():
    return Stored(), torch.utils.data.TensorDataset(*tensors()[2:])

def stream():
    return Stream(), stored()[1]
"""


def build_task(folder: Path, data: str = "tensors", **changes: Any) -> Task:
    """Three nodes with 20 samples each."""
    (folder / "ordered_data.py").write_text(DATA)
    place = Place(folder, data=f"ordered_data:{data}", partition=None, batch_size=6)
    return prepare_main_method(place.experiment(**changes)).task


@for_each(order=["random-reshuffling", "single-shuffle"])
def test_gradients_of_whole_epochs_average_to_the_full_one(order: str, tmp_path: Path) -> None:
    task = build_task(tmp_path, order=order)
    objective, x = task.build_objective(1), task.initial_vector()
    mean = sum(objective.gradient(x).gradient for _ in range(10)) / 10
    torch.testing.assert_close(mean, objective.gradient(x, FullGradient(x)).gradient)


@for_each(name=["curriculum", "anti-curriculum"], steps=[0, 3])
def test_difficulty_is_the_loss_of_the_teacher(name: str, steps: int, tmp_path: Path) -> None:
    plain = build_task(tmp_path)
    teacher, batches = plain.build_module(), plain.build_batches(1)
    adam = torch.optim.Adam(teacher.parameters(), lr=0.1)
    for inputs, targets in (batches.next() for _ in range(steps)):
        adam.zero_grad()
        torch.autograd.backward(cross_entropy(teacher(inputs), targets))
        adam.step()
    inputs, targets = plain.samples(1)
    chosen = cross_entropy(teacher(inputs), targets, reduction="none").topk(6, largest=name != "curriculum").indices
    task = build_task(
        tmp_path, order=PACED | {"name": name, "teacher_steps": steps} | ({"teacher_lr": 0.1} if steps else {})
    )
    assert sorted(task.build_batches(1).next()[0].tolist()) == sorted(inputs[chosen].tolist())
    assert torch.equal(task.initial_vector(), plain.initial_vector())


@for_each(order=ORDERS)
def test_stored_samples_come_in_the_same_order(order: Any, tmp_path: Path) -> None:
    one, other = (build_task(tmp_path, data, order=order).build_batches(2) for data in ("tensors", "stored"))
    assert type(one) is not type(other)
    assert all(torch.equal(one.next()[0], other.next()[0]) for _ in range(13))


@for_each(data=["tensors", "stream"])
def test_default_is_as_without_the_key(data: str, tmp_path: Path) -> None:
    one, other = (build_task(tmp_path, data, order=order).build_batches(2) for order in (None, "default"))
    assert all(torch.equal(one.next()[0], other.next()[0]) for _ in range(8))


@for_each(
    case=[
        ({"data": "stream"}, "a stream can only"),
        *(({"algorithm": name}, "privacy accounting|takes all samples") for name in PRIVATE),
        ({"algorithm": "curriculum"}, "sample_order"),
        ({"algorithm": {"name": "local-descent", "gradient": "full"}}, "takes all samples"),
        ({"order": PACED | {"teacher_steps": 0, "teacher_lr": 1}}, "has no effect"),
        ({"order": PACED | {"teacher_lr": 1e30}}, "diverged"),
    ]
)
@ignore(LAST_STEPS)
def test_refusals(case: tuple[dict[str, Any], str], tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=case[1]):
        build_task(tmp_path, **{"order": "single-shuffle", "optimizer": {}, **case[0]}).build_batches(0)


def test_notices(tmp_path: Path) -> None:
    with pytest.warns(Notice, match="has no effect"):
        build_task(tmp_path, order="single-shuffle", batch_size=20)
    with pytest.warns(Notice, match="after 100 minibatches"):
        build_task(tmp_path, order="curriculum")


def test_labels_do_not_confuse_it_with_the_option_of_dsgd(tmp_path: Path) -> None:
    methods = resolve_methods(Place(tmp_path).experiment(compare=[{"order": "single-shuffle"}], baselines=[]))
    assert [method.label for method in methods] == ["dsgd ring", "dsgd ring data_order=single-shuffle"]


def assert_followed_and_resumed(place: Place) -> None:
    place.changes |= FOUR_ROUNDS
    paced = PACED | {"batches": 3, "teacher_steps": 1}
    whole = place.simulate("whole", order=paced)
    assert models(whole) != models(place.simulate("plain"))
    stopped = shutil.copytree(whole, place.folder / "stopped")
    assert_same(whole, place.simulate(stopped.name, order=paced, resume="round-2"))


def test_a_curriculum_resumes_and_cannot_change(tmp_path: Path) -> None:
    place = Place(tmp_path, model="resumed_code:dropout")
    assert_followed_and_resumed(place)
    with pytest.raises(ConfigError, match="cannot change"):
        place.simulate("plain", order=PACED | {"batches": 4}, resume="")


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        {"algorithm": "alone", "model": ["linear", "mlp", "resumed_code:normed"]},
        {"participation": 0.7, "precision": "bf16", "batch_size": [4, 9, 16]},
        {"transport": {"survive": True}, "clock": {"gradient_s": 0.1}},
    ],
)
def test_with_other_keys(changes: dict[str, Any], tmp_path: Path) -> None:
    assert_followed_and_resumed(Place(tmp_path, **changes))
