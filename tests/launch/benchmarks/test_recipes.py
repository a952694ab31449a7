"""The table of sample efficiency is that of the kept runs, and the benchmark's shortcuts change no result."""

from dataclasses import replace
from math import inf, log
from pathlib import Path

import pytest
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook

from decentral.experiment.api.settings import load
from decentral.experiment.preparation.prepared_run import prepare_main_method
from decentral.experiment.run import simulate
from decentral.experiment.tasks.scoring import score
from decentral.interface.peer import Block
from launch.benchmarks import hook_training
from launch.benchmarks.recipe_runs import choose_rank, train_ddp
from launch.benchmarks.recipe_tasks import ALL_RECIPES, RECIPES, Recipe
from launch.benchmarks.recipes import FACTOR_COLUMNS, METHODS, Study, describe_share, format_row

RESULTS = Path(__file__).parents[3] / "docs" / "results"
DIGITS = {"data": "digits", "model": "mlp", "partition": {"name": "shards", "per_node": 1}}
RECIPE = Recipe(DIGITS, {"name": "sgd", "lr": 0.1, "momentum": 0.9}, batch=32, steps=10, nodes=4)

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")


def test_the_page_has_the_table_of_the_kept_runs() -> None:
    page = (RESULTS / "recipes.md").read_text()
    for name, recipe in RECIPES.items():
        cells = Study(recipe, RESULTS / "recipes.jsonl", trains=False).list_cells()
        assert format_row([f"`{name}`", *cells]) in page.replace("**", "")


def test_the_page_has_the_kept_runs_below_one_bit() -> None:
    section = (RESULTS / "recipes.md").read_text().partition("## Below one bit")[2].partition("\n## ")[0]
    rows = set()
    for name, recipe in ALL_RECIPES.items():
        cells = Study(recipe, RESULTS / "recipes.jsonl", trains=False).list_cells(FACTOR_COLUMNS)[2:]
        if set(cells) != {"not run"}:
            rows.add(format_row([f"`{name}`", *cells]))
    assert rows
    assert rows == {line for line in section.splitlines() if line.startswith("| `")}


@pytest.mark.parametrize(
    ("share", "cell"),
    [(0.1, "below 0.36"), (0.4, "0.40"), (0.96, "0.96"), (1.03, "1.03"), (1.5, "1.50"), (5, "above 2.74")],
)
def test_the_share_is_the_length_at_which_ddp_has_the_loss(share: float, cell: str) -> None:
    assert describe_share(3 - log(share), lambda length: 3 - log(length), steps=100) == cell


def test_no_share_is_given_for_a_flat_curve_or_a_diverged_run() -> None:
    assert describe_share(2.9, lambda length: 3 - length / 100, steps=100) == "flat: loss 2.900, DDP 2.990"
    assert describe_share(inf, lambda length: 3 - length, steps=100) == "diverges"


@pytest.mark.parametrize("is_pooled", [True, False])
def test_the_shortcuts_give_the_loss_of_separate_nodes(is_pooled: bool) -> None:
    settings = RECIPE.build_experiment(seed=1)
    prepared = prepare_main_method(load(settings | {"algorithm": "allreduce"}).experiment)
    expected = score(simulate(prepared, lambda _: None)[0], prepared.task.data).loss
    assert train_ddp(replace(RECIPE, has_dropout=not is_pooled), settings)["loss"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.usefixtures("_default_group")
def test_the_ddp_script_ends_at_the_loss_of_the_simulation() -> None:
    recipe = replace(RECIPE, settings=DIGITS | {"max_grad_norm": 0.2, "partition": "iid"}, nodes=1)
    loss, _ = hook_training.train(recipe, 1, "cpu", None, noop_hook)
    simulated = train_ddp(recipe, recipe.build_experiment(seed=1))["loss"]
    assert loss == pytest.approx(simulated, rel=1e-5)


def test_clipping_applies_to_the_mean_gradient_as_under_ddp() -> None:
    settings = RECIPE.build_experiment(seed=1) | {"max_grad_norm": 0.2}
    pooled = train_ddp(RECIPE, settings)["loss"]
    assert train_ddp(replace(RECIPE, has_dropout=True), settings)["loss"] == pytest.approx(pooled, rel=1e-5)
    assert pooled > train_ddp(RECIPE, RECIPE.build_experiment(seed=1))["loss"]


@pytest.mark.parametrize("method", METHODS)
def test_a_run_is_made_once(method: str, tmp_path: Path) -> None:
    kept = tmp_path / "kept.jsonl"
    recipe = replace(RECIPE, optimizer={"name": "adamw", "lr": 0.01})
    assert Study(recipe, kept, trains=False).describe_loss(method, seeds=1) == "not run"
    loss = Study(recipe, kept).find_loss(method, seeds=1)
    assert loss < inf
    assert Study(recipe, kept, trains=False).find_loss(method, seeds=1) == loss


def test_powersgd_gets_the_bytes_of_four_bits() -> None:
    assert choose_rank((Block("weight", (128, 128), 0),)) == 18  # 9,216 bytes against 9,088
