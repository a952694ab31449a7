"""A run that was stopped and resumed equals, bit for bit, the one that never was: simulated, on ranks, and across."""

import json
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from decentral.algorithms import ALGORITHMS, CONTROLLERS, TOKEN_METHODS
from decentral.errors import ConfigError, Notice
from decentral.experiment.checkpoint.resume import (
    ResumePoint,
    build_checkpoint_policy,
    validate_checkpoint,
)
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.comparison.compare import Recording
from decentral.experiment.main_method import run_main_method
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.checkpoint.runs import (
    NODES,
    OPTIONS,
    VARIATIONS,
    Place,
    assert_same,
    methods_of,
    metrics,
    models,
    silent,
)
from tests.experiment.notices import LATE_SCHEDULE, OF_SOME_METHODS, TARGETS, ignore

FEW = ["tracking", "adapt-while-communicate", "allreduce", "own algorithm", "ef21-sgdm", "adamw", "batch norm"]
"""Not dropout: ranks that are threads draw from one generator. It is held to the same on real processes."""


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of TREE that never stopped."""
    return Place(tmp_path_factory.mktemp("finished")).simulate("whole")


def test_every_method_is_stopped_and_resumed() -> None:
    assert {*ALGORITHMS, *TOKEN_METHODS, *CONTROLLERS} <= methods_of(VARIATIONS)


def test_ranks_without_a_common_disk_each_keep_their_own(tmp_path: Path) -> None:
    """As on several machines: every rank has a run folder of its own, and the whole manifest in it."""
    place = Place(tmp_path, **VARIATIONS["own algorithm"], rounds=4, evaluate_every=3, diagnostics=[])
    whole = place.simulate("whole")

    def ranks(rounds: int, wanted: str | None) -> None:
        experiment = place.experiment(rounds=rounds)

        def work(world: World) -> None:
            run = tmp_path / f"disk-{world.rank}"
            run.mkdir(exist_ok=True)
            recording = Recording(run, "", silent, writes=world.rank == 0)
            run_main_method(world, experiment, recording, ResumePoint(run, wanted) if wanted else None)

        with place.enter():
            on_ranks(NODES, work, 60.0)

    ranks(2, None)
    for rank in range(NODES):
        files = {path.name for path in (tmp_path / f"disk-{rank}" / "checkpoints" / "round-00000002").iterdir()}
        own = {f"node-{rank}.safetensors", f"node-{rank}.json", "manifest.json"}
        assert files == own | ({"metrics.jsonl"} if rank == 0 else set())
    ranks(4, "round-2")
    for rank, model in enumerate(models(whole)):
        assert (tmp_path / f"disk-{rank}" / "models" / f"node-{rank}.safetensors").read_bytes() == model
    assert metrics(tmp_path / "disk-0") == metrics(whole)


@pytest.mark.parametrize(
    "variation",
    [
        pytest.param(variation, id=name, marks=[pytest.mark.long] * (name in OPTIONS))
        for name, variation in VARIATIONS.items()
    ],
)
@pytest.mark.long_except(every=18)
@ignore(*OF_SOME_METHODS, LATE_SCHEDULE)
def test_a_simulated_run_goes_on_with_the_same_bits(variation: dict[str, Any], tmp_path: Path) -> None:
    """Stopped after 10 rounds, whose evaluation at the end the longer run does not have."""
    place = Place(tmp_path, **variation, evaluate_every=14, diagnostics=[], checkpoint={})
    whole = place.simulate("whole")
    stopped = place.simulate("stopped", rounds=10, checkpoint={"every": 10})
    assert models(whole) != models(stopped)
    assert_same(whole, place.simulate("stopped", resume=""))
    assert json.loads((stopped / "resumed.jsonl").read_text().splitlines()[-1])["from_round"] == 10


def test_where_nothing_is_left_to_do_nothing_is_harmed(finished: Path, tmp_path: Path) -> None:
    shutil.copytree(finished, tmp_path / "run")
    with pytest.warns(Notice, match="all 14 rounds are already trained"):
        run = Place(tmp_path).simulate("run", resume="")
    assert_same(finished, run)


@pytest.mark.parametrize("name", ["allreduce", "own algorithm"])
@pytest.mark.long
def test_real_ranks_go_on_with_the_same_bits(name: str, tmp_path: Path) -> None:
    place = Place(tmp_path, **VARIATIONS[name], evaluate_every=7)
    whole = place.on_ranks("whole")
    stopped = place.on_ranks("stopped", rounds=5)
    assert_same(whole, place.on_ranks("stopped", resume=""))
    assert sorted(path.name for path in (stopped / "checkpoints").iterdir()) == [
        "round-00000005", "round-00000010", "round-00000014",
    ]  # fmt: skip


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.long] * (name in ("tracking", "adapt-while-communicate", "adamw")))
        for name in FEW
        if name != "allreduce"
    ],
)
@pytest.mark.long_except("batch norm")
def test_a_run_moves_between_ranks_and_the_simulator(name: str, tmp_path: Path) -> None:
    """The engine orders the sum of an all-reduce, so that baseline alone is not bitwise across transports."""
    place = Place(tmp_path, **VARIATIONS[name], rounds=9, evaluate_every=9, diagnostics=[], checkpoint={"every": 9})
    whole = models(place.simulate("whole"))
    place.on_ranks("moved", rounds=4)
    place.simulate("moved", resume="", rounds=7)
    assert models(place.on_ranks("moved", resume="")) == whole
    clocks = [json.loads((tmp_path / run / "comparison.json").read_text())["clock"] for run in ("whole", "moved")]
    assert clocks == ["none", "none"]  # a third of its seconds is of a simulator


@pytest.mark.long
def test_batch_norm_statistics_come_back(tmp_path: Path) -> None:
    place = Place(tmp_path, **VARIATIONS["batch norm"])
    place.simulate("run", rounds=10)
    run = place.simulate("run", resume="")
    saved = load_file(run / "models" / "node-1.safetensors")
    assert saved["2.num_batches_tracked"] == 14


def test_an_older_checkpoint_is_gone_on_from_and_later_ones_move(finished: Path, tmp_path: Path) -> None:
    place = Place(tmp_path)
    shutil.copytree(finished, tmp_path / "run")
    run = place.simulate("run", resume="round-5", rounds=9)
    assert sorted(path.name for path in (run / "checkpoints").iterdir()) == ["round-00000005", "round-00000009"]
    assert CheckpointStore(tmp_path / "run.attempt-1").list_rounds() == [10, 14]
    assert_same(finished, place.simulate("run", resume=""))


@pytest.mark.parametrize(
    ("change", "told", "at"),
    [
        ({"optimizer": {"lr": 0.2, "momentum": 0.9}}, "found 0.2; the checkpoint has 0.1", ("optimizer", "lr")),
        ({"optimizer": {"lr": 0.1}}, "found nothing; the checkpoint has 0.9", ("optimizer", "momentum")),
        ({"model": {"name": "mlp", "hidden": [9]}}, "[9]", ("model", "hidden")),
        ({"seeds": [1]}, "found first seed 1; the checkpoint has 0", ("seeds", 0)),
        ({"batch_size": 8}, "found 8", ("batch_size",)),
        ({"algorithm": "allreduce"}, '"allreduce"', ("algorithm", "name")),
        ({"rounds": 4}, "found 4; the checkpoint needs 14 or more", ("rounds",)),
        ({"algorithm": "ddp"}, "cannot be checkpointed or resumed", ("checkpoint",)),
    ],
)
def test_another_experiment_is_refused_with_its_key(
    change: dict[str, Any], told: str, at: Sequence[str | int], finished: Path, tmp_path: Path
) -> None:
    experiment = Place(tmp_path).experiment(**change)
    ready, origin = prepare_main_method(experiment), ResumePoint(finished)

    def resume() -> None:
        build_checkpoint_policy(finished, ready, "none", "", origin)
        validate_checkpoint(origin, ready, range(NODES))

    with pytest.raises(ConfigError) as refused:
        resume()
    assert told in str(refused.value)
    assert refused.value.at == at


def test_a_rate_that_has_fallen_by_the_last_round_cannot_go_on_for_more(tmp_path: Path) -> None:
    place = Place(tmp_path, optimizer={"lr": 0.1, "schedule": "cosine"}, diagnostics=[])
    place.simulate("run", rounds=5)
    with pytest.raises(ConfigError, match=r"found 9; required: 5, the length of the learning-rate schedule"):
        place.simulate("run", resume="", rounds=9)
    with pytest.warns(Notice, match="all 5 rounds are already trained"):
        place.simulate("run", resume="", rounds=5)


def test_transport_names_and_rivals_may_change(finished: Path, tmp_path: Path) -> None:
    place = Place(tmp_path)
    place.simulate("run", rounds=5)
    free = {"transport": {"timeout_s": 7}, "baselines": [], "checkpoint": {"every": 3, "keep": 1}}
    assert_same(finished, place.simulate("run", resume="", **free))


@ignore(TARGETS)
def test_other_samples_are_refused(tmp_path: Path) -> None:
    code = (
        "import torch\ndef load():\n    x, y = torch.full((40, 4), {}), torch.arange(40) % 2\n    return x, y, x, y\n"
    )
    (tmp_path / "changing_data.py").write_text(code.format("1.0"))
    place = Place(tmp_path, data="changing_data:load", model="linear", batch_size=4, test_may_have=["training-samples"])
    place.simulate("run", rounds=5)
    del sys.modules["changing_data"]
    (tmp_path / "changing_data.py").write_text(code.format("22.0"))
    experiment = place.experiment()
    ready = prepare_main_method(experiment)
    with pytest.raises(ConfigError, match="differ from those that the checkpoint was trained on"):
        validate_checkpoint(ResumePoint(tmp_path / "run"), ready, range(NODES))


def test_what_no_checkpoint_can_hold_is_refused_before_the_first_round(tmp_path: Path) -> None:
    (tmp_path / "loose_code.py").write_text(
        "from dataclasses import dataclass\nfrom decentral.interface.algorithm import Algorithm, State\n"
        "@dataclass(slots=True)\nclass S(State):\n    seen: set\n"
        "@dataclass(frozen=True, kw_only=True)\nclass Loose(Algorithm):\n"
        "    def init(self, x, peer):\n        return S(x, self.local.bind(x, peer.layout), {1})\n"
        "    async def step(self, state, peer):\n        loss, gradient = await peer.gradient(state.x)\n"
        "        state.local.step(gradient)\n        return loss\n"
    )
    place = Place(tmp_path, algorithm="loose_code:Loose", rounds=5, diagnostics=[])
    for checkpoint in ({"every": 2}, {}):
        with pytest.raises(ConfigError, match=r"state\.seen, of type set.*set checkpoint: \{interval_s: null\}"):
            place.simulate("refused", checkpoint=checkpoint)
    assert not any((tmp_path / "refused").iterdir())
    place.simulate("never checkpointed", checkpoint={"interval_s": None})
