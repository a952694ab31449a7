"""A comparison on hosts that do not share a disk."""

from pathlib import Path

import pytest

from decentral.experiment.comparison.compare import compare_on_ranks
from decentral.experiment.results.run_folder import create_run_folder
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.checkpoint.runs import NODES, Place


def read_models(folder: Path, name: str) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.glob(f"*/{name}/*/seed-0/models/*")}


@pytest.mark.parametrize("disks", ["abb", "aaa"])
def test_a_repeated_run_keeps_the_earlier_models_on_every_disk(disks: str, tmp_path: Path) -> None:
    """If only rank 0 moved the earlier run aside, the ranks on other disks would overwrite their models."""
    place = Place(tmp_path, checkpoint={}, baselines=[], diagnostics=[])
    create_run_folder(tmp_path / "a" / "run", "run")

    def compare(rounds: int) -> dict[str, bytes]:
        def work(world: World) -> None:
            folder = tmp_path / disks[world.rank] / "run"
            folder.mkdir(parents=True, exist_ok=True)
            compare_on_ranks(world, experiment, folder, "decentral speedup", lambda *_: None)

        experiment = place.experiment(rounds=rounds)
        with place.enter():
            on_ranks(NODES, work, 60.0, "shared-memory")
        return read_models(tmp_path, "run")

    first = compare(1)
    second = compare(2)
    assert len(first) == len(second) == NODES
    assert read_models(tmp_path, "run.attempt-1") == first != second
