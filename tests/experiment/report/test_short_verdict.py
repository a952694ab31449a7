"""A verdict answers by the experiment's own measure, in at most four lines; its caveats are in the report."""

import html
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import decentral
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.report.page import plan_main_curves
from decentral.experiment.report.series import read_series
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.recipe import Recipe
from decentral.experiment.results.speedups import compare_with_best_baseline
from tests.cli.conftest import Command
from tests.cli.conftest import decentral as run_command  # noqa: F401
from tests.experiment.report.contenders import DDP, OURS, RIVAL, SIX
from tests.experiment.report.sketches import checked, repeat_seeds, write_comparison
from tests.experiment.report.verdicts import LONG, assert_fits

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
CONVEX = {"nodes": 4, "rounds": 6, "data": "digits", "model": "linear", "topology": "ring", "baselines": []}
CONVEX |= {"algorithm": "dsgd", "label": "small steps", "optimizer": {"lr": 0.1, "weight_decay": 1}}
CONVEX |= {"compare": [{"label": "large steps", "optimizer": {"lr": 0.5, "weight_decay": 1}}], "diagnostics": []}


def write_worst_case(folder: Path, **changes: Any) -> Comparison:
    """Write a comparison with long labels, a diverged seed, one node that beats DDP, and unequal settings."""
    alone = replace(DDP, name="one node", algorithm="allreduce", round_s=0.05)
    ours = replace(OURS, fails_at={0: 10})
    sketches = [ours, replace(OURS, name="slow", ceiling=0.6), alone, replace(RIVAL, round_s=0.03), DDP]
    sketches = [replace(sketch, name=f"{sketch.name} {LONG} {index}") for index, sketch in enumerate(sketches)]
    comparison = write_comparison(folder, sketches, **{"seeds": [*SIX, 6, 7, 8]} | changes)
    methods = []
    for index, method in enumerate(comparison.methods):
        recipe = Recipe(
            optimizer="SGD", lr=0.1 + index, momentum=0.1 * index, batch_size=8, outer_momentum=0, grows_batch=False
        )
        is_alone = method.name.startswith(alone.name)
        fewer = {"nodes": 1, "per_seed": method.per_seed[:1]} if is_alone else {}
        methods.append(method.model_copy(update={"recipe": recipe} | fewer))
    if comparison.clock != "none":
        methods = compare_with_best_baseline(methods)
    comparison = comparison.model_copy(update={"methods": methods})
    (folder / COMPARISON_FILE).write_text(comparison.model_dump_json())
    return comparison


@pytest.mark.parametrize(
    "changes",
    [{}, {"seeds": [0, 1, 2]}, {"clock": "none"}, {"target": None}, {"target": 0.999}],
    ids=["speed-ups", "few seeds", "no clock", "no target", "missed target"],
)
def test_the_worst_cases_take_four_lines(changes: dict[str, Any], tmp_path: Path) -> None:
    verdict = build_verdict(write_worst_case(tmp_path, nodes=2, rounds=200, **changes))
    lines = assert_fits(verdict)
    assert lines[-1] == "Nothing was tuned here. Only one side has momentum. The report has more caveats."
    assert {"seeds without a result", "momentum"} <= {caveat.topic for caveat in verdict.caveats}


def test_an_ordinary_verdict_has_a_sentence_on_each_line(tmp_path: Path) -> None:
    verdict = build_verdict(write_comparison(tmp_path, [OURS, replace(RIVAL, round_s=0.0025), DDP], seeds=SIX))
    assert verdict.format_lines() == [*verdict.sentences, "Nothing was tuned here."]


@pytest.mark.usefixtures("blank_curves")
def test_caveats_are_in_the_report_and_in_json(run_command: Command, tmp_path: Path) -> None:  # noqa: F811
    folder = tmp_path / "run"
    comparison = write_worst_case(folder, seeds=[0, 1, 2], nodes=2, topologies={})
    caveats = run_command("report", "run", "--json").json["caveats"]
    page = html.unescape((folder / "report.html").read_text())
    for words in ("Nothing was tuned", "1 of 3 seeds diverged", "differ in"):
        assert any(words in caveat and caveat in page for caveat in caveats)
    *_, verdict = run_command("report", "run").out.split("\n\n")
    assert verdict.splitlines()[:-1] == build_verdict(comparison).format_lines()


@pytest.mark.parametrize(
    ("settings", "noun", "key"),
    [
        ({"diagnostics": ["objective"]}, "distance to the optimum", "distance_to_optimum"),
        ({"diagnostics": ["objective"], "model": {"name": "mlp", "hidden": [4]}}, "objective", "objective"),
        ({"diagnostics": ["objective"], "metric": "perplexity"}, "perplexity", "metric"),
    ],
    ids=["convex", "not convex", "metric"],
)
def test_the_verdict_ranks_by_what_the_experiment_measures(settings: Any, noun: str, key: str, tmp_path: Path) -> None:
    """`paper_tokens` measures the objective; its accuracy is only the share of the larger class."""
    result = decentral.speedup(CONVEX | settings, simulated=True, out=tmp_path / "run")
    (best, name), (worst, _) = sorted((runs[0].curves[key][-1], name) for name, runs in result.runs.items())
    verdict = build_verdict(repeat_seeds(result.document))
    assert verdict.sentences[0].startswith(f"Best {noun} after 6 rounds: {name} (lead {worst - best:.4g}; 95% CI ")


@pytest.mark.parametrize(
    ("changes", "clock", "model"),
    [({"clock": "virtual"}, "virtual time", "worst node"), ({"target_model": "merged"}, "wall time", "averaged model")],
)
@pytest.mark.usefixtures("blank_curves")
def test_headers_say_which_clock_and_whose_model(changes: Any, clock: str, model: str, tmp_path: Path) -> None:
    page = checked(tmp_path, write_comparison(tmp_path, [OURS, DDP], topologies={}, **changes))
    assert f"Seconds to target<small>{model}, {clock}</small>" in page
    assert "Final accuracy<small>averaged model</small>" in page


@pytest.mark.parametrize(
    ("changes", "clock", "model"),
    [({"clock": "virtual"}, "virtual time", "worst node"), ({"target": None}, "wall time", "averaged model")],
)
def test_axes_say_which_clock_and_whose_model(changes: Any, clock: str, model: str, tmp_path: Path) -> None:
    comparison = write_comparison(tmp_path, [OURS], seeds=[0], **changes)
    figures = {figure.name: figure for figure in plan_main_curves(comparison, read_series(tmp_path, comparison))}
    (axes,) = figures["accuracy-seconds"].draw().axes
    assert (axes.get_xlabel(), axes.get_ylabel()) == (f"{clock} of training (seconds)", f"test accuracy\n({model})")
