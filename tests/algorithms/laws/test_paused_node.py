"""In an asynchronous run, a node that stands still for most of the time neither stops nor undoes the others' progress.

Each method has its own trap. SWIFT's nodes could stay at the last model of a paused neighbor. The weight of
async-gradient-push could gather at it, and put all back when it wakes. On a complete graph, all nodes of AD-PSGD could
come to wait for its reply, and it could later pull a partner halfway back. FedFix could multiply its late change by the
length of the pause.
"""

from functools import cache
from math import inf
from typing import Any

import numpy as np
import pytest

from decentral.algorithms import STREAMING_METHODS
from decentral.algorithms.hub.hub_method import HUB, HubMethod
from decentral.config.registry import class_of
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.laws.methods import prepare_run
from tests.algorithms.laws.paused_runs import ASYNCHRONOUS, FURTHER, TOLERANCE, Pauses, measure_errors, measure_setback

PAUSES = {
    "one pause": Pauses(),
    "complete graph": Pauses(graph="complete"),
    "from the start": Pauses((0.0, 145.0)),
    "beyond the end": Pauses((4.5, 200.0)),
    "several pauses": Pauses((2.5, 45.0, 50.5, 95.0, 97.5, 145.0)),
    "very slow": Pauses((0.0,), slowdown=50.0),
    "two neighbors": Pauses(nodes=(3, 4)),
    "down": Pauses(is_down=True),
    "leaf of a star": Pauses(graph="star"),
    "one-way ring": Pauses(graph="one-way"),
}


def takes_graph(name: str, graph: str) -> bool:
    """Return whether a method runs on a graph of PAUSES; a hub has its star in place of the ring."""
    if issubclass(class_of(name), HubMethod):
        return graph == "ring"
    return graph != "one-way" or class_of(name).mixing != "symmetric"


@cache
def measure_without_pauses(case: str, graph: str) -> Matrix:
    return measure_errors(case, Pauses(nodes=(), graph=graph))[0]


def list_harm(case: str, pauses: Pauses, **options: Any) -> list[str]:
    others, averaged = measure_errors(case, pauses, **options)
    # At each time the others are as far as they would be without pauses after a third of it.
    unpaused = np.maximum.accumulate(measure_without_pauses(case, pauses.graph)[::-1])[::-1]
    lags = others - unpaused[np.arange(len(others)) // 3]
    harm = {"lag": lags[40:].max(), "setback": max(measure_setback(others), measure_setback(averaged))}
    return [f"{case}: {kind} of {share:.2f}" for kind, share in harm.items() if not share <= TOLERANCE]


@pytest.mark.long
@pytest.mark.parametrize("pauses", PAUSES)
def test_the_others_go_on_and_keep_their_progress(pauses: str) -> None:
    cases = [case for case in [*ASYNCHRONOUS, *FURTHER] if takes_graph(case.split()[0], PAUSES[pauses].graph)]
    if pauses not in ("one pause", "complete graph", "several pauses", "down"):
        cases = [case for case in cases if case != "streaming-diloco"]  # whose streams are those of `streaming`
    assert [harm for case in cases for harm in list_harm(case, PAUSES[pauses])] == []


@pytest.mark.long_except("fedfix")
@pytest.mark.parametrize("name", ["swift", "async-gradient-push", "ad-psgd", "fedfix"])
def test_the_recursion_of_the_paper_is_harmed(name: str) -> None:
    assert list_harm(name, PAUSES["one pause"], max_slowdown=None)


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in ASYNCHRONOUS if name not in STREAMING_METHODS])  # no paper's rule
def test_a_node_that_is_ten_times_slower_changes_no_bit_of_the_papers_recursion(name: str) -> None:
    slow = Pauses((0.0,), slowdown=10.0)
    assert np.array_equal(measure_errors(name, slow), measure_errors(name, slow, max_slowdown=None))


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in ASYNCHRONOUS if issubclass(class_of(name), HubMethod)])
def test_a_hub_that_pauses_stops_all_but_undoes_nothing(name: str) -> None:
    """It has the only model, so nothing can go on without it."""
    assert measure_setback(measure_errors(name, Pauses((10.5, 145.0), nodes=(HUB,), is_down=True))[1]) <= TOLERANCE


@pytest.mark.long_except("swift")
@pytest.mark.parametrize("name", ["swift", "async-gradient-push"])
def test_a_classifier_keeps_what_it_learned_during_a_pause(name: str) -> None:
    """The pause is longer than `starving`, which must not take it for an error."""
    settings = {
        "nodes": 4,
        "rounds": 100,
        "duration_s": 1.0,
        "evaluate_every_s": 0.3,
        "diagnostics": [],
        "data": "digits",
        "model": "linear",
        "algorithm": name,
        "topology": "ring",
        "clock": {"gradient_s": 0.01, "starving": 50},
        "stragglers": [{"node": 3, "from_s": 0.02, "until_s": 0.93}],
    }
    evaluations: list[Evaluation] = []
    simulate(prepare_run(settings), evaluations.append)
    losses = [evaluation.test_loss or inf for evaluation in evaluations]
    assert losses == sorted(losses, reverse=True)
    assert (evaluations[-1].accuracy or 0) > 0.88
