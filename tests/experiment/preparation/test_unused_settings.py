"""A setting that has no effect in a run is told once; those that other verbs of the same file read are not."""

import warnings
from pathlib import Path
from unittest.mock import patch

import pytest

from decentral.config.loading import load_experiment
from decentral.experiment.preparation.unused_settings import warn_unused_settings
from decentral.topology import gallery
from tests.cli.conftest import SMALL


def notices(folder: Path, overrides: list[str], *, simulated: bool, compared: bool = False) -> list[str]:
    file = folder / "small.yaml"
    file.write_text(SMALL)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        warn_unused_settings(load_experiment(file, overrides).experiment, simulated=simulated, compared=compared)
    return [str(one.message) for one in caught]


CHECKPOINTS = "checkpoint={every: 5}"
STRAGGLERS = "stragglers=[{node: 1, slowdown: 3}]"
REAL_SIZE = "clock={gradient_s: 0.1, real_size: {parameters: 1e9, gradient_s: 1}}"


@pytest.mark.parametrize(
    ("overrides", "verb", "told"),
    [
        ([CHECKPOINTS], "speedup", "speedup writes no checkpoints: checkpoint.every is for train and simulate"),
        (["checkpoint={keep: 5, interval_s: null}"], "train", "checkpoint.keep alone enables no checkpoints"),
        (["transport={restarts: 3}"], "train", "transport.restarts has no effect without transport.survive"),
        ([STRAGGLERS], "simulate", "stragglers have no effect in simulated runs without `clock:`"),
        ([REAL_SIZE], "simulate", "clock.real_size has no effect"),
        ([REAL_SIZE, "algorithm={name: streaming, schedule: {delay: 2}}"], "simulate", "clock.real_size has no effect"),
        (["transport={name: shared-memory, interface: eth0}"], "train", "transport.interface has no effect"),
        (
            ["seeds=[7, 8, 9]"],
            "simulate",
            "this command runs one method at seed 7; `decentral speedup` runs seeds 8, 9 too",
        ),
        (["compare=[{topology: torus}]"], "train", "`decentral speedup` runs the methods in compare too"),
        (
            ["algorithm=fedavg", "topology.weights=uniform"],
            "train",
            "topology: ring has no effect: with fedavg, nodes share one model, without a graph",
        ),
        (["baselines=[{algorithm: ddp, topology: star}]"], "speedup", "baselines.0.topology: star has no effect"),
    ],
)
def test_what_changes_nothing(tmp_path: Path, overrides: list[str], verb: str, told: str) -> None:
    (found,) = notices(tmp_path, overrides, simulated=verb == "simulate", compared=verb == "speedup")
    assert told in found


@pytest.mark.parametrize("simulated", [True, False])
def test_no_notice_of_what_is_used(tmp_path: Path, simulated: bool) -> None:
    ordinary = [CHECKPOINTS, STRAGGLERS, "clock={gradient_s: 0.1}", "transport={name: gloo, interface: lo}"]
    assert notices(tmp_path, ordinary, simulated=simulated) == []
    assert notices(tmp_path, ["algorithm=fedavg"], simulated=simulated) == []  # topology is a required key
    assert notices(tmp_path, [REAL_SIZE, "algorithm=streaming"], simulated=simulated) == []


def test_the_checks_load_a_graph_once(tmp_path: Path) -> None:
    """Three checks ask whether the graph is the network, and a large file takes seconds to read."""
    (tmp_path / "rated.csv").write_text("source,target,rate\n0,1,1e6\n1,2,1e6\n2,3,1e6\n")
    overrides = ["nodes=4", "topology={name: ./rated.csv, weights: metropolis}", "algorithm=allreduce", "clock={}"]
    with patch.object(gallery, "load_graphs", wraps=gallery.load_graphs) as load_graphs:
        assert notices(tmp_path, overrides, simulated=True, compared=True) == []
    assert load_graphs.call_count == 1
