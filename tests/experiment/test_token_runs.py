"""A token method through a whole experiment: what is evaluated, foretold, labeled and refused, and virtual seconds."""

from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch
import yaml

import decentral
from decentral.algorithms.tokens.token_round import TokenState
from decentral.config.loading import load_experiment
from decentral.errors import ConfigError
from decentral.experiment.exporting.export import load_run_models, select_model
from decentral.experiment.main_method import simulate_main_method
from decentral.experiment.prediction.plan import bytes_per_round, memory_bytes, predict_step
from decentral.experiment.prediction.step_time import Machine, Setting
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.results.run_folder import AVERAGED_MODEL_FILE
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from tests.algorithms.contract.small_experiments import DIGITS, prepared
from tests.experiment.checkpoint.runs import Place

WALK: dict[str, Any] = {
    "algorithm": {"name": "mcgd", "visits": 10},
    "optimizer": {"lr": 0.1, "weight_decay": 1e-4},
    "rounds": 6,
    "evaluate_every": 3,
}
BARE: dict[str, Any] = {"model": "linear", "diagnostics": []}
"""For runs whose scores are beside the point."""


def ran(ready: PreparedRun) -> tuple[list[torch.Tensor], list[Evaluation]]:
    seen: list[Evaluation] = []
    modules = simulate(ready, seen.append)
    return [flat_parameters(modules[node]) for node in sorted(modules)], seen


@pytest.mark.long
def test_the_averaged_model_is_the_mean_of_the_tokens_not_of_what_nodes_saw_last(tmp_path: Path) -> None:
    ready, _ = prepared(tmp_path, DIGITS, WALK)
    models, seen = ran(ready)
    last = seen[-1]
    assert last.node_accuracy is not None
    assert last.node_test_loss is not None
    chain = ready.algorithm.chain  # type: ignore[union-attr]
    holder = int(chain.simulate_path(ready.task.seed, 0, 61)[-1])
    assert last.accuracy == last.node_accuracy[holder]
    assert last.test_loss == pytest.approx(last.node_test_loss[holder], rel=1e-6)
    assert len({model.numpy().tobytes() for model in models}) > 1
    assert seen[0].accuracy == seen[0].node_accuracy[0]  # type: ignore[index]
    assert [row.loss is None for row in seen] == [True, False, False]


def test_several_tokens_are_averaged_for_evaluation(tmp_path: Path) -> None:
    ready, _ = prepared(tmp_path, DIGITS, WALK, {"algorithm": {"name": "mcgd", "tokens": 3}})
    algorithm, d = cast(Any, ready.algorithm), ready.task.parameter_count
    peers = [ready.build_peer(node) for node in range(4)]
    states: list[TokenState] = [algorithm.init(torch.full((d,), float(node)), peers[node]) for node in range(4)]
    starts = [int(algorithm.chain.simulate_path(ready.task.seed, k, 1)[0]) for k in range(3)]
    vectors, weights = zip(*(algorithm.weighted_model(states[n], peers[n]) for n in range(4)), strict=True)
    torch.testing.assert_close(sum(vectors) / sum(weights), torch.full((d,), sum(starts) / 3, dtype=torch.float64))
    assert sum(weights) == 3


FORETOLD: list[dict[str, Any]] = [{"name": "mcgd", "visits": 10}, {"name": "sa-srrw"}, {"name": "token-gossip"}]
FORETOLD += [{"name": "sa-srrw", "counts_at": "nodes"}, {"name": "token-exchange"}]
FORETOLD += [{"name": "sa-srrw", "visits": 4, "tokens": 2, "route": "seeded"}]


@pytest.mark.parametrize("algorithm", FORETOLD)
@pytest.mark.long_except("algorithm3", "algorithm4", "algorithm5")
def test_bytes_are_known_before_the_run(algorithm: dict[str, Any], tmp_path: Path) -> None:
    ready, _ = prepared(tmp_path, DIGITS, WALK, BARE, {"algorithm": algorithm})
    _, seen = ran(ready)
    foretold = [6 * bytes_per_round(ready, node) for node in range(4)]
    assert foretold == pytest.approx(np.add(seen[-1].bytes_sent, seen[-1].notice_bytes or 0))
    setting = Setting(4, 4 * ready.task.parameter_count, 0.01, Machine(1e10, 1e9))
    visits = algorithm.get("visits", 1)
    assert predict_step(ready, setting).compute_s == pytest.approx(visits * 0.01)


@pytest.mark.parametrize("counts_at", ["token", "nodes"])
def test_the_memory_of_a_node_is_known_before_the_run(counts_at: str, tmp_path: Path) -> None:
    ready, _ = prepared(
        tmp_path,
        DIGITS,
        WALK,
        {"algorithm": {"name": "sa-srrw", "step_by": "adam", "counts_at": counts_at, "route": "letters"}},
    )
    memory, model = memory_bytes(ready, 0), 4 * ready.task.parameter_count
    counts = 8 * 4 if counts_at == "token" else 0
    assert memory["algorithm"] == 3 * model + counts + 5 * 8 + 8
    assert memory["messages"] >= 3 * model


def test_virtual_seconds_are_in_the_record(tmp_path: Path) -> None:
    clock = {"gradient_s": [1.0, 1.0, 1.0, 5.0], "latency_s": 0.5, "rate_bit_s": None}
    ready, _ = prepared(tmp_path, DIGITS, WALK, BARE, {"clock": clock})
    models, seen = ran(ready)
    path = ready.algorithm.chain.simulate_path(ready.task.seed, 0, 61)  # type: ignore[union-attr]
    walked = sum(5.0 if node == 3 else 1.0 for node in path[:-1]) + 0.5 * (path[1:] != path[:-1]).sum()
    notices = 6 * 3 * 0.5  # the news of each round's end goes two hops on a ring of four, and comes back over the last
    assert walked <= seen[-1].seconds <= walked + notices
    untimed, _ = prepared(tmp_path, DIGITS, WALK, BARE)
    assert all(torch.equal(one, other) for one, other in zip(models, ran(untimed)[0], strict=True))


KARATE = {"nodes": 34, "rounds": 10, "diagnostics": [], "data": "digits", "model": "linear", "topology": "karate"}


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
def test_the_bytes_of_a_walk_are_those_of_its_token() -> None:
    """Notices, which can take many times the token's bytes, are counted separately."""
    default, letters = (
        decentral.simulate(KARATE, algorithm={"name": "sa-srrw", "route": route}).curves
        for route in ("auto", "letters")
    )
    assert default["test_loss"][-1] == letters["test_loss"][-1]
    hops, rest = divmod(default["bytes_sent"][-1].sum(), 4 * 650 + 112)
    assert (rest, "notice_bytes" in default) == (0, False)
    assert 0 < hops <= 10
    assert letters["bytes_sent"][-1].sum() == hops * (4 * 650 + 112 + 8 * 34)
    assert letters["notice_bytes"][-1].sum() == 10 * 2 * 78 * 96


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
def test_a_run_with_letters_resumes_without_them(tmp_path: Path) -> None:
    settings = KARATE | {"nodes": 6, "topology": "ring", "algorithm": "sa-srrw", "checkpoint": {"every": 5}}
    decentral.simulate(settings, algorithm={"name": "sa-srrw", "route": "letters"}, out=tmp_path / "run")
    resumed = decentral.simulate(settings, rounds=20, resume=tmp_path / "run")
    assert resumed.curves["test_loss"][-1] == decentral.simulate(settings, rounds=20).curves["test_loss"][-1]


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
def test_the_wall_time_of_a_token_has_all_its_steps(tmp_path: Path) -> None:
    """A rank's own steps are only a part of them, and its wait at an evaluation counts as training."""
    settings = {"algorithm": {"name": "mcgd", "visits": 1}, "optimizer": {"lr": 0.1}, "checkpoint": {}}
    place = Place(tmp_path, **settings, rounds=8, evaluate_every=1, least_gradient_s=0.03, diagnostics=[])
    lines = (place.on_ranks("run", wire="shared-memory") / "metrics.jsonl").read_text().splitlines()
    seconds = [Evaluation.model_validate_json(line).seconds for line in lines]
    assert np.diff(seconds).min() >= 0.03, "each step sleeps for that long"


BAD: dict[str, tuple[dict[str, Any], str]] = {
    "position messages on a changing graph": (
        {"topology": {"name": "ring", "schedule": "matchings"}, "algorithm": {"name": "sa-srrw", "counts_at": "nodes"}},
        "the position messages of counts_at: nodes must reach all nodes in each round",
    ),
    "turns with one-way links": ({"topology": "one_peer_exponential"}, "both directions of an edge in the same turn"),
    "no way back on a changing graph": (
        {"topology": "base_k", "algorithm": {"name": "mcgd", "kernel": "non-backtracking"}},
        "kernel non-backtracking has no target on base_k",
    ),
    "a directed graph": (
        {"topology": "directed_exponential"},
        "directed_exponential is directed, with the edge 0-1 one way only; walks need an undirected graph",
    ),
    "weights that depend on the direction": (
        {
            "algorithm": {"name": "mcgd", "kernel": "weighted"},
            "topology": {"name": "star", "weights": "column-stochastic"},
        },
        "kernel weighted needs equal weights in both directions of an edge",
    ),
    "no memory": (
        {"algorithm": {"name": "mcgd", "alpha": 2.0}},
        "kernel metropolis has no memory of visits, found alpha 2",
    ),
    "a target that it cannot have": (
        {"algorithm": {"name": "mcgd", "kernel": "simple", "target": "uniform"}, "topology": "star"},
        "kernel simple visits nodes in proportion to their degrees",
    ),
    "momentum of its own": (
        {"optimizer": {"lr": 0.1, "momentum": 0.9}},
        "mcgd takes the local step itself",
    ),
    "too few times": (
        {"clock": {"gradient_s": [1.0, 2.0]}},
        "found 2 times, the shortest 1 s; required: one for each of 4 nodes",
    ),
    "a link to nobody": (
        {"clock": {"links": [{"between": [0, 4]}]}},
        "found a link between 0 and 4; required: two of the nodes 0 to 3",
    ),
}


@pytest.mark.parametrize(("changed", "told"), BAD.values(), ids=BAD)
def test_what_does_not_fit_is_refused(changed: dict[str, Any], told: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=told):
        prepared(tmp_path, DIGITS, WALK, changed)


def test_walks_that_weigh_losses_by_degrees_are_told(tmp_path: Path) -> None:
    changed = {"algorithm": {"name": "mcgd", "kernel": "simple"}, "topology": "star"}
    with pytest.warns(UserWarning, match="in proportion to their degrees"):
        prepared(tmp_path, DIGITS, WALK, changed)


def test_a_weighted_walk_goes_by_the_weights(tmp_path: Path) -> None:
    """Tokens use the weights as those of `topology walk` do. Other kernels use none, which is told."""
    (tmp_path / "pairs.txt").write_text("0 1 0.1\n1 2 0.8\n2 3 0.1\n")
    given = {"topology": {"name": "pairs.txt", "weights": "given", "directed": False}}
    with pytest.warns(UserWarning, match=r"pairs\.txt in proportion to the weights of their edges"):
        ready, _ = prepared(tmp_path, DIGITS, WALK, given, {"algorithm": {"name": "mcgd", "kernel": "weighted"}})
    assert ready.algorithm.chain.target == pytest.approx([0.05, 0.45, 0.45, 0.05])  # type: ignore[union-attr]
    with pytest.warns(UserWarning, match=r"topology\.weights changes nothing for mcgd with kernel: metropolis"):
        prepared(tmp_path, DIGITS, WALK, given)


def test_labels_say_how_many_walk_and_how(tmp_path: Path) -> None:
    ready, _ = prepared(tmp_path, DIGITS, WALK, {"algorithm": {"name": "sa-srrw", "tokens": 3}})
    assert ready.label == "sa-srrw ring srrw alpha=5 tokens=3"


@pytest.mark.parametrize(("name", "refused"), [("mcgd", True), ("token-gossip", False)])
def test_what_nodes_saw_last_is_not_averaged_for_export(name: str, refused: bool, tmp_path: Path) -> None:
    tree = {**DIGITS, **WALK, **BARE, "rounds": 1, "algorithm": name}
    (tmp_path / "walk.yaml").write_text(yaml.safe_dump(tree))
    experiment, run = load_experiment(tmp_path / "walk.yaml").experiment, tmp_path / "run"
    simulate_main_method(prepare_main_method(experiment), run, "", lambda *_: None)
    (run / AVERAGED_MODEL_FILE).unlink(missing_ok=True)  # older runs have not kept the mean of the tokens' models
    if refused:
        with pytest.raises(ConfigError, match="--model average: this run's model moves from node to node"):
            select_model(load_run_models(run, None), "average")
    else:
        select_model(load_run_models(run, None), "average")
    model, about = select_model(load_run_models(run, None), "best")
    assert model
    assert about["model"] == "best"


def test_a_self_repellent_walk_learns_by_default_and_an_earlier_run_keeps_its_decay(tmp_path: Path) -> None:
    """With the paper's decay, 150 visits amount to 6 steps."""
    walk = {"name": "sa-srrw", "visits": 30}
    settings = {"nodes": 4, "rounds": 5, "topology": "ring", "data": "digits", "model": {"name": "mlp", "hidden": [64]}}
    settings |= {"algorithm": walk, "evaluate_every": 5, "diagnostics": [], "checkpoint": {"every": 5}}
    assert decentral.simulate(settings, out=tmp_path / "new").curves["accuracy"][-1] > 0.8

    run = tmp_path / "earlier"
    assert decentral.simulate(settings, algorithm=walk | {"decay": 0.9}, out=run).curves["accuracy"][-1] < 0.7
    with pytest.raises(ConfigError, match=r"the checkpoint has 0\.9"):
        decentral.simulate(settings, algorithm=walk | {"decay": 0}, resume=run, rounds=6)
    assert decentral.simulate(settings, resume=run, rounds=6).settings["algorithm"]["decay"] == 0.9
