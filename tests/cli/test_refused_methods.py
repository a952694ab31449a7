"""A researcher's own graph: all refusals at once, the methods that fit it, and advice that can be followed."""

import re
import warnings
from pathlib import Path
from typing import Any

import pytest

from decentral.config.refusals import UnfitGraphError
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError, Notice
from tests.algorithms.laws.methods import build_settings, prepare_run
from tests.cli.conftest import SMALL, Command

CYCLE = [[0, 1, 0.4], [1, 2, 0.4], [2, 3, 0.4], [3, 0, 0.4]]
BALANCED = {"name": "edges", "edges": CYCLE, "directed": True, "weights": "given"}
LOPSIDED = BALANCED | {"edges": [*CYCLE, [0, 2, 0.2]]}
FIVE = ["dsgd", "choco", "qg-dsgdm", "sa-srrw", "ad-psgd"]


@pytest.fixture
def five(tmp_path: Path) -> str:
    """An experiment with five families on a directed, weighted graph."""
    text = SMALL.replace("topology: ring", f"topology: {LOPSIDED}").replace(", momentum: 0.9", "")
    compared = [{"algorithm": {"name": "choco", "compression": "bf16"}}, *({"algorithm": name} for name in FIVE[2:])]
    (tmp_path / "five.yaml").write_text(f"{text}compare: {compared}\nclock: {{gradient_s: 0.01}}\n")
    return "five.yaml"


@pytest.mark.parametrize("command", ["check", "explain", "speedup", "speedup --simulated"])
@pytest.mark.long_except("check", "speedup --simulated")
def test_all_refusals_are_listed_with_the_methods_that_fit(decentral: Command, five: str, command: str) -> None:
    refused = decentral(*command.split(), five, "--json")

    assert refused.code == 2
    refusals = refused.json["refusals"]
    assert [label.split()[0] for refusal in refusals for label in refusal["methods"]] == FIVE
    for refusal in refusals:
        assert refusal["reason"].startswith("five.yaml:11:1: topology: ")
        assert refusal["reason"] in refused.err
        assert {"sgp", "async-gradient-push"} <= {*refusal["fitting_methods"]}
    assert "5 methods cannot run" in refused.err
    assert refused.err.count("methods that fit edges: sgp, ") == 1


def test_an_error_of_optimizer_or_model_hides_no_graph(decentral: Command, five: str) -> None:
    refused = decentral("check", five, "-s", "optimizer.momentum=0.9", "-s", "model=nowhere:build", "--json")

    reasons = [refusal["reason"] for refusal in refused.json["refusals"]]
    assert sum("topology: " in reason for reason in reasons) == 5
    assert sum("sa-srrw takes the local step itself" in reason for reason in reasons) == 1
    assert sum("no module 'nowhere'" in reason for reason in reasons) == 1


def test_refusals_of_compared_methods_say_that_train_runs(decentral: Command, five: str) -> None:
    refused = decentral("check", five, "-s", "algorithm=sgp")
    assert (
        "4 methods cannot run (this stops `decentral speedup`, but not `train`, which runs the main method alone)"
        in refused.err
    )


@pytest.mark.parametrize("command", ["simulate", "train"])
def test_commands_for_one_method_name_those_that_fit(decentral: Command, five: str, command: str) -> None:
    refused = decentral(command, five)
    assert refused.code == 2
    assert "; methods that fit edges: sgp, " in refused.err.splitlines()[-1]


def test_a_long_list_of_methods_is_cut_short(decentral: Command, small: Path) -> None:
    refused = decentral("check", str(small), "-s", "algorithm=relay-sgd", "--json")

    (refusal,) = refused.json["refusals"]
    more = len(refusal["fitting_methods"]) - 10
    assert re.search(f"methods that fit ring: dsgd(, [a-z0-9-]+){{9}} and {more} more", refused.line)


def refuse(name: str, topology: dict[str, Any]) -> ConfigError | None:
    """Return the error with which an experiment refuses a method on a graph of four nodes."""
    try:
        with warnings.catch_warnings(action="ignore"):
            prepare_run(build_settings(name, nodes=4, topology=topology))
    except ConfigError as error:
        return error
    return None


NOT_LISTED = {
    "hierarchical": "its graph is of groups of nodes",
    "consensus-control": "it fits where the method within it does",
    "monna": "by default it expects a liar, for which these graphs have too few neighbors",
    "streaming-diloco": "it links all nodes, whatever the graph",
    "robust": "it fits where the method within it does",
}
ON_GRAPHS = [name for name in METHODS if not (class_of(name).centralized or class_of(name).has_server)]


@pytest.mark.parametrize("topology", [LOPSIDED, BALANCED, {"name": "star"}], ids=["lopsided", "balanced", "star"])
@pytest.mark.long_except("balanced")
def test_the_methods_that_fit_are_those_that_are_accepted(topology: dict[str, Any]) -> None:
    errors = {name: refuse(name, topology) for name in ON_GRAPHS if name not in NOT_LISTED}

    accepted = tuple(name for name, error in errors.items() if error is None)
    for name, error in errors.items():
        if error is not None:
            assert isinstance(error, UnfitGraphError), name
            assert error.fitting.names == accepted, name
    assert ("dsgd" in accepted) == (topology is not LOPSIDED)


@pytest.mark.parametrize(
    ("name", "topology", "advice", "mended"),
    [
        ("choco", BALANCED, "make the graph undirected", BALANCED | {"directed": False}),
        ("dsgd", LOPSIDED, "weights by which each node receives as much as it sends", BALANCED),
        (
            "dsgd",
            {"name": "star", "weights": "column-stochastic"},
            "use `weights: metropolis`",
            {"name": "star", "weights": "metropolis"},
        ),
    ],
)
def test_the_advice_mends_the_graph(name: str, topology: dict[str, Any], advice: str, mended: dict[str, Any]) -> None:
    error = refuse(name, topology)
    assert isinstance(error, UnfitGraphError)
    assert error.reason.endswith(advice)
    assert refuse(name, mended) is None


def test_every_method_that_ignores_the_weights_says_so_and_runs() -> None:
    ignoring = []
    for name in ON_GRAPHS:
        topology = {"name": "star", "weights": "metropolis"}
        if name == "robust":  # which needs more neighbors than liars
            topology = {"name": "complete", "weights": "metropolis"}
        if name == "epidemic":  # which needs links that are drawn anew
            topology = {"name": "epidemic", "weights": "column-stochastic", "recipients": 2}
        with warnings.catch_warnings(record=True, action="always") as caught:
            run = prepare_run(build_settings(name, nodes=4, topology=topology))
        notices = [str(warning.message) for warning in caught if warning.category is Notice]
        is_told = any(notice.startswith(f"topology.weights changes nothing for {name}") for notice in notices)
        assert run.algorithm is not None
        assert is_told != run.algorithm.uses_weights, name
        ignoring += [name] * is_told
    assert {"ad-psgd", "sa-srrw", "relay-sgd", "async-sgd"} <= {*ignoring}
