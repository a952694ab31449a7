"""Data sets of torch load the samples of a node's minibatches alone, and the same ones wherever they are loaded."""

import signal
import subprocess
import sys
import time
import warnings
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

from decentral.config.loading import validate_sections
from decentral.data.stored_samples import StoredColumn
from decentral.data.torch_datasets import are_datasets, find_targets
from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.experiment.scoring.data_distribution import compute_data_distribution
from decentral.experiment.tasks.task import build_task
from tests.data import datasets
from tests.support.combinations import for_each_row

MODULE = "tests.data.datasets"


def build(name="load", seed=0, **sections):
    """Build the task of an experiment with data sets, without its notices."""
    data = {"name": f"{MODULE}:{name}", **sections.pop("options", {})}
    experiment = validate_sections(**{"data": data, "nodes": 4, "batch_size": 8, **sections})
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return build_task(experiment, seed), experiment


def take(task, node, count, first=0):
    batches = task.build_batches(node)
    batches.taken = first
    return [batches.next() for _ in range(count)]


def assert_same(found, expected):
    assert len(found) == len(expected)
    for pair, other in zip(found, expected, strict=True):
        assert all(map(torch.equal, pair, other))


@pytest.mark.parametrize("name", ["load", "stream"])
def test_batches_depend_on_seed_node_and_number_alone(name):
    task, _ = build(name)
    whole = take(task, 1, 12)
    assert {tuple(inputs.shape) for inputs, _ in whole} == {(8, 4)}
    torch.rand(3)
    assert_same(take(build(name)[0], 1, 12), whole)
    assert_same(take(task, 1, 3, first=9), whole[9:])
    assert not torch.equal(whole[0][0], take(task, 2, 1)[0][0])
    assert not torch.equal(whole[0][0], take(build(name, seed=1)[0], 1, 1)[0][0])


def test_loading_leaves_the_global_generators_alone():
    batches = build()[0].build_batches(0)
    torch.manual_seed(3)
    expected = torch.rand(2)
    torch.manual_seed(3)
    batches.next()
    assert torch.equal(torch.rand(2), expected)


def test_only_the_samples_of_minibatches_are_loaded():
    task, _ = build(partition={"name": "dirichlet", "alpha": 0.5})
    assert isinstance(task.data.train_inputs, StoredColumn)
    points = task.data.train_inputs.samples.loader._datasets[0]
    points.loaded.clear()
    take(task, 2, 3)
    assert len(points.loaded) == 24
    assert set(points.loaded) <= set(task.shards[2].tolist())


@pytest.mark.long
@pytest.mark.processes
def test_workers_load_the_same_samples():
    expected = take(build()[0], 0, 5)
    task, _ = build(workers=2)
    batches = task.build_batches(0)
    assert_same([batches.next() for _ in range(5)], expected)
    batches.taken = 1
    assert_same([batches.next()], expected[1:2])
    pool = task.data.train_inputs.samples.loader._pool
    for process in pool._processes.values():
        process.kill()
    with pytest.raises(MissingEnvironmentError, match=r"a worker that loads .* was killed"):
        take(task, 0, 9)


ORPHANS = """
import os, torch
from decentral.data.sample_loader import SampleLoader
from tests.data.datasets import Points
loader = SampleLoader([Points()], 2, "points")
loader.request(0, torch.arange(3), 0)()
print(*loader._pool._processes, flush=True)
os.kill(os.getpid(), 9)
"""


def is_running(process: int) -> bool:
    """Whether a process exists and is no zombie."""
    status = Path(f"/proc/{process}/stat")
    return status.exists() and status.read_text().rpartition(")")[2].split()[0] != "Z"


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc")
@pytest.mark.unforked
def test_workers_end_with_a_process_that_is_killed():
    done = subprocess.run([sys.executable, "-c", ORPHANS], stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode == -signal.SIGKILL
    workers = list(map(int, done.stdout.split()))
    assert len(workers) == 2
    deadline = time.monotonic() + 20
    while any(map(is_running, workers)) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not any(map(is_running, workers))


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(("name", "workers"), [("load", 2), ("stream", 0)])
def test_ranks_and_simulated_nodes_train_the_same_models(tmp_path, name, workers):
    (tmp_path / "sets.py").write_text(Path(datasets.__file__).read_text())
    run = (
        f"{{nodes: 3, rounds: 20, batch_size: 8, data: 'sets:{name}', model: linear, algorithm: dsgd, topology: ring}}"
    )
    (tmp_path / "run.yaml").write_text(run)
    models = []
    for command, count in (("simulate", 0), ("train", workers)):
        arguments = [command, "run.yaml", "-s", f"workers={count}", "--out", command]
        subprocess.run([sys.executable, "-m", "decentral", *arguments], cwd=tmp_path, check=True, timeout=100)
        models.append([(tmp_path / command / "models" / f"node-{node}.safetensors").read_bytes() for node in range(3)])
    assert models[0] == models[1]


def test_samples_of_a_stream_go_to_the_nodes_in_turn():
    task, _ = build("stream")
    epochs = [take(task, node, 3) for node in range(4)]  # of 30 samples each, of which 6 are left over
    classes = torch.cat([targets for epoch in epochs for _, targets in epoch])
    rows = torch.cat([inputs for epoch in epochs for inputs, _ in epoch])
    assert (len(classes), len(rows.unique(dim=0))) == (96, 96)
    points = datasets.Points().x
    nearest = torch.cdist(rows, points).argmin(dim=1)
    assert len(nearest.unique()) == 96  # each sample at one node


def test_a_short_stream_gives_a_batch_in_each_epoch():
    task, _ = build("stream", batch_size=64)
    assert [len(targets) for _, targets in take(task, 0, 3)] == [30, 30, 30]


def test_the_distribution_of_a_stream_counts_its_start():
    distribution = compute_data_distribution(*build("stream"))
    assert (distribution.is_start, distribution.partition, distribution.samples) == (True, "iid", 120)
    distribution = compute_data_distribution(*build())
    assert (distribution.is_start, sum(node.samples for node in distribution.nodes)) == (False, 120)
    assert compute_data_distribution(*build(options={"known": False})).classes is None


@for_each_row(
    ("name", "sections", "message"),
    [
        ("load", {"options": {"known": False}, "partition": "shards"}, "not known without loading every sample; give"),
        ("stream", {"partition": "shards"}, "whose samples go to the 4 nodes in turn; remove partition"),
        ("stream", {"workers": 1}, "which each node reads in order; remove workers"),
        ("load", {"shift": {"name": "affine", "scale": 1}}, "shift needs all of them; remove shift"),
        ("load", {"targets": "classes", "data": "digits", "workers": 2}, "digits is held in memory; remove workers"),
    ],
)
def test_what_needs_all_samples_is_refused(name, sections, message):
    with pytest.raises(ConfigError, match=message):
        build(name, **sections)


def test_without_targets_an_iid_partition_is_possible():
    task, _ = build(options={"known": False}, partition="iid")
    assert (task.data.classes, task.data.class_names) == (3, ["a", "b", "c"])
    assert take(task, 0, 1)[0][1].dtype == torch.int64


def test_targets_are_found_without_loading():
    points = datasets.Points(10)
    tensors = TensorDataset(points.x, points.y)
    for known in (
        datasets.Points(10, targets=points.y.tolist()),
        datasets.Points(10, labels=points.y.numpy()),
        tensors,
    ):
        assert torch.equal(find_targets(known), points.y)
        assert torch.equal(find_targets(Subset(known, [3, 1])), points.y[[3, 1]])
        assert torch.equal(find_targets(ConcatDataset([known, known])), torch.cat([points.y, points.y]))
    transformed = datasets.Points(10, targets=points.y.tolist(), target_transform=lambda target: 2 - target)
    assert torch.equal(find_targets(transformed), 2 - points.y)
    for unknown in (points, datasets.Points(10, targets=["a"] * 10), datasets.Points(10, labels=[1])):
        assert find_targets(unknown) is None


def test_what_is_a_pair_of_data_sets():
    points = datasets.Points(10)
    assert are_datasets((points, datasets.Stream()))
    assert are_datasets([points, range(3)]) is False
    assert not are_datasets((points.x, points.y))
    assert not are_datasets((np.zeros(3), np.zeros(3)))
    assert not are_datasets((points, points, points))


class Wrong(datasets.Points):
    """Samples with a fault."""

    def __init__(self, sample):
        super().__init__(10, targets=[0, 1] * 5)
        self.sample = sample

    def __getitem__(self, index):
        return self.sample(index)


@pytest.mark.parametrize(
    ("sample", "message"),
    [
        (lambda index: 1 // 0, r"sample 0 cannot be loaded: .*ZeroDivisionError"),
        (lambda index: torch.zeros(3), r"found a Tensor; required: \(input, target\)"),
        (lambda index: (1, 2, 3), r"found a tuple of 3; required: \(input, target\)"),
        (lambda index: {"a": 1, "b": 2}, r"found a mapping with a, b; required"),
        (lambda index: (torch.zeros(index + 1), 0), r"inputs have different shapes, such as \(1,\) and \(2,\)"),
        (lambda index: (object(), 0), "inputs are of type object; required: tensors or numbers"),
        (lambda index: (torch.zeros(2), "cat"), "targets are of type str"),
    ],
)
def test_samples_with_a_fault_are_refused(monkeypatch, sample, message):
    monkeypatch.setattr(datasets, "load", lambda: (Wrong(sample), Wrong(sample)))
    with pytest.raises(ConfigError, match=message) as caught:
        build()
    assert "\n" not in str(caught.value)


def test_samples_may_name_their_parts(monkeypatch):
    points = Wrong(lambda index: {"image": torch.ones(3), "label": index % 2})
    monkeypatch.setattr(datasets, "load", lambda: (points, points))
    task, _ = build(test_may_have=["training-samples"])
    assert (task.data.sample_shape, task.data.classes) == ((3,), 2)


def test_masks_whose_first_samples_have_all_classes_may_ignore_pixels(monkeypatch):
    """Not all samples are loaded before training, so 255 may come later."""

    def read_image(index):
        mask = torch.arange(16).view(4, 4) % 2
        return torch.ones(1, 4, 4), mask if index % 7 else torch.full((4, 4), 255)

    images = Wrong(lambda index: read_image(index or 1))
    images.classes = ["road", "other"]
    monkeypatch.setattr(datasets, "load", lambda: (images, images))
    monkeypatch.setattr(datasets, "segment", lambda: torch.nn.Conv2d(1, 2, 1), raising=False)
    task, _ = build(model=f"{MODULE}:segment", test_may_have=["training-samples"])
    assert (task.data.classes, task.data.ignored) == (2, 255)
    void = read_image(0)
    images.sample = lambda index: void
    assert task.build_objective(0).gradient(task.initial_vector()).loss == 0


def test_data_loaders_and_sets_without_samples_are_refused(monkeypatch):
    monkeypatch.setattr(datasets, "load", lambda: (datasets.Points(0), datasets.Points(9)))
    with pytest.raises(ConfigError, match="training data set has no samples"):
        build()
    loaders = (DataLoader(datasets.Points(9)),) * 2
    monkeypatch.setattr(datasets, "load", lambda: loaders)
    with pytest.raises(ConfigError, match="returned a DataLoader; return its data set"):
        build()
