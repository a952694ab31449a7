"""The verdict names one node, says where its two sides differ, and gives no factor over a rival that hardly learned."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import decentral
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.report.tables import build_full_caption
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.speedups import compare_with_best_baseline
from tests.experiment.report.contenders import DDP, OURS, RIVAL, SIX
from tests.experiment.report.sketches import list_caveats, repeat_seeds, write_comparison

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
ONE_NODE = {"algorithm": "allreduce", "nodes": 1}
FREE_NETWORK = {
    "nodes": 2,
    "rounds": 20,
    "data": "digits",
    "model": "linear",
    "diagnostics": [],
    "target": 0.5,
    "topology": "complete",
    "algorithm": "dsgd",
    "baselines": [{"algorithm": "allreduce"}],
    "clock": {"latency_s": 0, "rate_bit_s": None},
}


def compare(folder: Path, **settings: Any) -> Comparison:
    return decentral.speedup(FREE_NETWORK | settings, simulated=True, out=folder / "run").document


@pytest.mark.parametrize(
    ("settings", "difference"),
    [
        ({"algorithm": "qg-dsgdm"}, "momentum (0.9 vs none)"),
        ({"algorithm": "qg-dsgdm", "optimizer": {"lr": 0.1, "momentum": 0.9}}, None),
        ({"baselines": [{"algorithm": {"name": "allreduce", "every": 4}}]}, "batch (32 vs 128)"),
        (
            {"baselines": [{"algorithm": "allreduce", "optimizer": {"name": "adam", "lr": 0.01}}]},
            "optimizer (SGD vs Adam), momentum (none vs 0.9) and tuning (lr 0.1 from the file vs",
        ),
    ],
    ids=["momentum", "equal", "batch", "optimizer"],
)
def test_the_verdict_says_where_the_sides_differ(settings: Any, difference: str | None, tmp_path: Path) -> None:
    verdict = " ".join(list_caveats(compare(tmp_path, **settings)))
    assert verdict.partition(" differ in ")[2].startswith(difference) if difference else "differ in" not in verdict


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({"algorithm": "qg-dsgdm"}, "Nothing was tuned here. Only one side has momentum."),
        ({"algorithm": "qg-dsgdm", "optimizer": {"lr": 0.1, "momentum": 0.9}}, "Nothing was tuned here."),
        ({"tune": {"lr": [0.1, 0.2], "seed": 1}}, "That needs 6 seeds of each; found 1."),
    ],
    ids=["one side", "both sides", "tuned"],
)
def test_the_terminal_says_what_may_explain_a_gain(settings: Any, line: str, tmp_path: Path) -> None:
    """With one learning rate for all methods, gossip may only appear to win."""
    result = decentral.speedup(FREE_NETWORK | settings, simulated=True, tune="tune" in settings, out=tmp_path / "run")
    assert build_verdict(result.document).format_lines()[-1].partition(" The report")[0] == line


@pytest.mark.parametrize(
    ("round_s", "caveat"),
    [
        (0.5, ""),
        (0.05, r"One node that sends nothing beats DDP; ours is [456]\.\d+x as fast as one node .*"),
        (0.02, r"One node that sends nothing beats DDP; ours is [12]\.\d+x as fast as one node .*"),
    ],
    ids=["slower than DDP", "faster than DDP", "the best"],
)
def test_the_verdict_names_one_node_whenever_it_beats_ddp(round_s: float, caveat: str, tmp_path: Path) -> None:
    alone = replace(DDP, name="one node", algorithm="allreduce", round_s=round_s)
    comparison = write_comparison(tmp_path, [OURS, alone, replace(RIVAL, round_s=0.03), DDP], seeds=SIX)
    methods = [each.model_copy(update={"nodes": 1}) if each.name == alone.name else each for each in comparison.methods]
    caveats = list_caveats(comparison.model_copy(update={"methods": compare_with_best_baseline(methods)}))
    assert re.fullmatch(caveat, " ".join(caveats))


def test_one_seed_does_not_show_that_one_node_beats_ddp(tmp_path: Path) -> None:
    alone = replace(DDP, name="one node", algorithm="allreduce", round_s=0.05)
    comparison = write_comparison(tmp_path, [OURS, alone, replace(RIVAL, round_s=0.03), DDP], seeds=SIX)
    ours, once, rival, ddp = comparison.methods
    once = once.model_copy(update={"nodes": 1, "per_seed": once.per_seed[:1]})
    methods = compare_with_best_baseline([ours, once, rival, ddp])
    assert list_caveats(comparison.model_copy(update={"methods": methods})) == []


@pytest.mark.parametrize("rival", ["rival", "DDP"])
def test_the_verdict_names_the_rival_that_has_too_few_seeds(rival: str, tmp_path: Path) -> None:
    comparison = write_comparison(tmp_path, [OURS, replace(RIVAL, round_s=0.03), DDP], seeds=SIX)
    methods = [
        each.model_copy(update={"per_seed": each.per_seed[:1]}) if each.name == rival else each
        for each in comparison.methods
    ]
    verdict = build_verdict(comparison.model_copy(update={"methods": compare_with_best_baseline(methods)}))
    assert verdict.answer.count("95% CI") == 1
    assert re.search(f"has too few seeds in common with (the best baseline, )?{rival} for a verdict", verdict.answer)


def test_there_is_no_factor_over_a_rival_that_has_hardly_begun(tmp_path: Path) -> None:
    comparison = compare(
        tmp_path,
        target=None,
        rounds=100,
        budget_s=1,
        evaluate_every_s=1,
        limit=True,
        algorithm={"name": "dsgd", "every": 50},
        baselines=[ONE_NODE, {"algorithm": "allreduce"}],
        clock={"latency_s": 0.1, "rate_bit_s": None},
    )
    comparison = repeat_seeds(comparison)
    verdict = build_verdict(comparison).answer
    assert "is ahead of allreduce, which has barely started to learn. It is slower than the best baseline" in verdict
    assert list_caveats(comparison)[0].startswith("One node that sends nothing beats allreduce;")
    assert "allreduce has barely started to learn" in build_full_caption(comparison)
    assert comparison.methods[1].bytes_per_node == 0
