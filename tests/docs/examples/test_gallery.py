"""End-to-end tests of the examples: their headers, their page, and what they print."""

import ast
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from docs.generators import gallery

PUBLIC = {"decentral", "decentral.interface", "decentral.nn", "decentral.data.dataset"}
CLAIMS: dict[str, Callable[..., bool]] = {  # of the numbers in the last line, in their order
    "spice": lambda sparse, dense, saving: sparse > max(dense - 2, 90) and saving > 5,
    "affine_products": lambda affine, exact: affine > max(exact - 2, 90),
    "landmarks": lambda best, every: best > 85 and every > 95,
    "matrix_recovery": lambda _, robust, _l1, squares: robust < 0.01 and squares > 0.5,
    "sampled_backward": lambda sampled, _, exact: sampled > max(exact - 3, 85),
    "singular_vectors": lambda a, large, b, every, before, after: large > 3 * every > 9 * max(a, b) and after >= before,
    "supernet": lambda best, worst: best > 85 and best > worst,
    "surrogates": lambda _, one, five, twenty, *_m: one > five > twenty,
    "target_projection": lambda local, whole: local > max(whole - 6, 80),
    "auxiliary_newton": lambda *norms: norms[4] < 1e-8,
    "convex_relu": lambda right, points, gap: right > 0.85 * points and gap < 0.01,
    "lanczos_rates": lambda _rate, _momentum, norm, _steps, plain: norm < 1e-4 * plain,
    "lazy_newton": lambda _, lazy, _steps, _m, fresh, _one: lazy < fresh / 2,
    "transport_plan": lambda _, first, newton, sinkhorn: first + newton < sinkhorn / 5,
    "worst_node": lambda _, first, last, gap: last < first and gap < 4 / 201,
    "optimistic": lambda _a, _b, early, late, alone, later: late == early and later > 3.5 * alone,
    "particles": lambda _nodes, distance, _next: distance < 0.03,
    "relaxation": lambda _last, _all, learned, best, _one, plain: best <= learned < plain / 3,
    "bilevel_blocks": lambda first, last: last < first / 5,
    "bilevel_normalized": lambda tracked, own: tracked < 0.01 < 0.1 < own,
    "bilevel_penalty": lambda wide, _a, narrow, _b: 1.8 < wide / narrow < 2.2,
    "policy_momentum": lambda _, first, igt, harpg: min(igt, harpg) > first / 5,
    "submodular_coverage": lambda first, last, _steps, most: first < 7 and last > most - 1,
    "biased_gradients": lambda slow, _a, fast, _b, predicted: slow == fast == predicted,
    "last_iterate": lambda short, middle, long, *_: short >= middle >= long,
    "noise_regimes": lambda a, b, c, _1, _4, _16, cold, _: max(a, b, c) < 2 * min(a, b, c) < cold,
    "opposing_signals": lambda *turns: min(turns) > 10,
    "pretraining": lambda _, pretrained, plain, ridge: pretrained < min(plain / 10, ridge),
    "stability": lambda alone, ring, _, everyone: (alone, ring, everyone) == (0.1, 0.321, 0.593),
    "weak_features": lambda small, _a, large, _b, _unequal: large > 100 * small,
    "width": lambda _2, _32, few, many, wide, deep_few, deep_many, deep: (
        wide > deep and few / many > deep_few / deep_many
    ),
}
ONLY_THE_RING = {'"alone": None, "ring": "ring", "all-reduce": "complete"': '"ring": "ring"'}
SMALLER: dict[str, dict[str, str]] = {
    "affine_products": {'"nodes": 4, "rounds": 300': '"nodes": 2, "rounds": 150'},
    "bilevel_normalized": {"rounds=3000": "rounds=1000"},
    "lanczos_rates": {"nodes=4": "nodes=2"},
    "last_iterate": ONLY_THE_RING,
    "noise_regimes": ONLY_THE_RING,
    "optimistic": {"5, 2000": "5, 600", "[499]": "[149]", ', "noise": {"noise": 0.3}, "drift": {"drift": 0.03}': ""},
    "policy_momentum": {"nodes=4": "nodes=2", "0.5, 300": "0.5, 150"},
    "relaxation": {"= 16, 2.05": "= 4, 2.05", "1e-6, 20": "1e-3, 10"},
    "transport_plan": {"most_steps=10_000": "most_steps=500"},
    "weak_features": ONLY_THE_RING,
    "width": {"nodes, 1) for nodes in NODES": "nodes, 1) for nodes in NODES[:1]"},
}
"""What is replaced in the slowest examples: fewer nodes and steps, and none of the runs that no claim is about."""


def holds(name: str, result: str) -> bool:
    return CLAIMS[name](*map(float, re.findall(r"-?\d+(?:\.\d+)?(?:e[-+]\d+)?", re.sub(r"(?<=\d),(?=\d)", "", result))))


def test_examples_are_short_have_their_header_and_import_what_is_public() -> None:
    for name, path in gallery.EXAMPLES.items():
        assert len(path.read_text().splitlines()) <= 150, name
        assert [*gallery.read_header(path)] == ["title", *gallery.FIELDS], name
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("decentral"):
                assert node.module in PUBLIC, name


def test_the_page_is_current_and_its_results_are_what_the_papers_claim() -> None:
    results = gallery.read_results()
    assert gallery.PAGE.read_text() == gallery.build_page(results), "run python -m docs.generators.gallery"
    assert [name for name in gallery.EXAMPLES if not holds(name, results[name])] == []


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("name", gallery.EXAMPLES)
def test_an_example_shows_its_claim(name: str, tmp_path: Path) -> None:
    text = gallery.EXAMPLES[name].read_text()
    for large, small in SMALLER.get(name, {}).items():
        assert large in text, f"{name} no longer has {large!r}: change SMALLER"
        text = text.replace(large, small)
    (example := tmp_path / f"{name}.py").write_text(text)
    assert holds(name, result := gallery.run_example(example)), result
