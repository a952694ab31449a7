"""`paper_relay` takes the steps that the authors of RelaySGD have published (arXiv:2110.04175).

All counts and learning rates here and in that file are printed in `figure_2_topology_and_scalability.ipynb` of
github.com/epfml/relaysgd. Their errors are sampled at steps on a logarithmic grid, so a long run may differ by a step.
"""

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.sweep.cells import list_cells

pytestmark = pytest.mark.filterwarnings("error::decentral.errors.Notice", "ignore:this command runs one method")
METHODS = {
    "all-reduce": {"algorithm": "allreduce"},
    "RelaySum, tree": {"algorithm": {"name": "relay-sgd", "form": "start"}, "topology": "binary_tree"},
    "RelaySum, chain": {"algorithm": {"name": "relay-sgd", "form": "start"}, "topology": "path"},
    "D2, ring": {"algorithm": {"name": "d2", "lazy": "never"}},
    "gossip, ring": {"algorithm": "dsgd", "data.zeta2": 0, "data.distance": 10},
}
FURTHER_SEEDS = [  # the method, the seed, the printed learning rate, the steps
    ("all-reduce", 1, 0.78125, 6),
    ("all-reduce", 2, 0.78125, 6),
    ("RelaySum, tree", 1, 0.83984375, 26),
    ("RelaySum, tree", 2, 0.8984375, 27),
    ("RelaySum, chain", 1, 0.869140625, 65),
    ("RelaySum, chain", 2, 0.8251953125, 70),
    ("D2, ring", 1, 0.09033203125, 110),
    ("D2, ring", 2, 0.1324462890625, 71),
    ("gossip, ring", 1, 0.78125, 9),
    ("gossip, ring", 2, 0.78125, 7),
]


def compute_errors(folder: Path, rounds: int, settings: dict[str, Any]) -> Any:
    """Return the authors' error before the first step and after each."""
    run = decentral.simulate("paper_relay", sweep={}, rounds=rounds, vectorize=True, out=folder / "run", **settings)
    return run.curves["test_loss"]


def count_steps(folder: Path, published: int, settings: dict[str, Any]) -> int:
    return int(np.flatnonzero(compute_errors(folder, published + 1, settings) <= 1e-6)[0])


@pytest.mark.long_except("D2, ring", "gossip, ring")
@pytest.mark.parametrize("name", [*METHODS, "gradient tracking, ring", "gossip, tree"])
def test_each_shipped_run_takes_the_steps_in_its_label(name: str, tmp_path: Path) -> None:
    """D2 must keep the even ring's matrix: with a lazy one it takes 95 steps instead of 57."""
    experiments = [cell.experiment for cell in list_cells(decentral.load("paper_relay"))]
    runs = [(experiment, method) for experiment in experiments for method in resolve_methods(experiment)]
    ((experiment, method),) = [run for run in runs if run[1].label.startswith(name)]
    (published,) = map(int, re.findall(r"\(published (\d+)\)", method.label))
    sections = {"data": experiment.data} | {key: getattr(method, key) for key in ("algorithm", "topology", "optimizer")}
    settings = {key: section.model_dump(mode="json", exclude_unset=True) for key, section in sections.items()}
    assert abs(count_steps(tmp_path, published, settings) - published) <= 1


@pytest.mark.long
@pytest.mark.parametrize(("name", "seed", "lr", "published"), FURTHER_SEEDS)
def test_further_seeds_take_exactly_the_steps(name: str, seed: int, lr: float, published: int, tmp_path: Path) -> None:
    assert count_steps(tmp_path, published, METHODS[name] | {"data.draw": seed, "optimizer.lr": 2 * lr}) == published


@pytest.mark.long
def test_gossip_on_non_iid_data_levels_off_after_the_published_steps(tmp_path: Path) -> None:
    """The authors stop once three sampled errors in a row are within 1e-8 of their mean; this rate is not halved."""
    settings = {"algorithm": "dsgd", "data.zeta2": 0.01, "data.distance": 10, "data.draw": 1}
    errors = compute_errors(tmp_path, 540, settings | {"optimizer.lr": 0.030517578125})
    sampled = np.unique(np.geomspace(1, 20_000, 1000).round().astype(int))
    windows = np.lib.stride_tricks.sliding_window_view(sampled[sampled < len(errors)], 3)
    end = next(steps[-1] for steps in windows if abs(errors[steps] - errors[steps].mean()).max() < 1e-8)
    assert (end, errors[end] < 1e-6) == (526, True)
