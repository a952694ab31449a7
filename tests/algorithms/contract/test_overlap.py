"""`overlap`: an exchange that travels during several local steps."""

from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.config.registry import class_of
from decentral.errors import ConfigError
from decentral.experiment.run import simulate as simulate_run
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.watch.weight_copies import find_weight_copies
from tests.algorithms.contract.largest_entries import keep_largest
from tests.algorithms.contract.problems import Quadratics, shipped
from tests.algorithms.contract.runs import sgd, simulate
from tests.algorithms.laws.methods import build_settings, prepare_run
from tests.integrations.loop.every_method import Loop, in_sessions

ROUNDS, EVERY, LR = 8, 3, 0.05
PROBLEM = Quadratics.draw(4, noisy_rounds=ROUNDS)
START = np.tile(PROBLEM.starts()[0], (4, 1))
TRAVELING = {"name": "dsgd", "every": EVERY, "overlap": EVERY}


@pytest.mark.parametrize("overlap", [1, 2, 3])
@pytest.mark.parametrize(
    ("name", "graph", "options"),
    [
        ("dsgd", "one_peer_exponential", {}),
        ("choco", "ring", {"compression": {"name": "top-k", "k": 4}, "consensus_step": 0.4}),
        ("qg-dsgdm", "ring", {"momentum": 0.8, "mu": 0.7}),
    ],
)
def test_the_mixing_is_that_of_earlier_models(name: str, graph: str, options: dict[str, Any], overlap: int) -> None:
    topology = shipped(graph, 4)
    beta = options.get("momentum", 0)
    gradients, x, public, momentum = PROBLEM.gradients(), [START], START, 0 * START
    for k in range(ROUNDS):
        g = gradients(x[k])
        new = x[k] - LR * (g + beta * (beta * momentum + g))
        if (k + 1) % EVERY == 0:
            sent = x[k + 1 - overlap]
            public = public + keep_largest(sent - public, 4) if name == "choco" else sent
            W = topology.schedule.matrix(k // EVERY).sparse
            new = new + options.get("consensus_step", 1) * (W @ public - public)
        momentum = 0.7 * momentum + 0.3 * (x[k] - new) / LR
        x.append(new)
    method = class_of(name)(local=sgd(LR), every=EVERY, overlap=overlap, **options).for_topology(topology)
    run = simulate(method, topology, PROBLEM.answers(), START, ROUNDS, poison=True)
    assert run.models == pytest.approx(np.stack(x), abs=1e-10)


def test_a_random_compressor_draws_the_same_numbers_for_sender_and_receiver() -> None:
    """Without steps, it makes no difference when a message leaves."""
    ring = shipped("ring", 4)
    options = {"compression": {"name": "random-k", "k": 4, "unbiased": False}, "consensus_step": 0.3, "start": "zero"}
    methods = [class_of("choco")(local=sgd(0.0), every=EVERY, overlap=overlap, **options) for overlap in (0, 3)]
    waiting, traveling = (simulate(each, ring, PROBLEM.answers(), PROBLEM.starts(), ROUNDS).final for each in methods)
    assert (waiting == traveling).all()
    assert (waiting != PROBLEM.starts()).any()


@pytest.mark.parametrize(("overlap", "steps"), [(2, 3.5), (3, 3)])
def test_virtual_time_hides_the_exchange_behind_as_many_steps(overlap: int, steps: float) -> None:
    clock = {"gradient_s": 1.0, "latency_s": 2.5, "rate_bit_s": None}
    settings = build_settings("dsgd", algorithm=TRAVELING | {"overlap": overlap}, clock=clock, rounds=2 * EVERY + 1)
    evaluations: list[Any] = []
    simulate_run(prepare_run(settings), evaluations.append)
    assert evaluations[-1].seconds == pytest.approx(2 * steps + 1)


def test_a_loop_averages_saves_and_ends_while_an_exchange_travels() -> None:
    def work(session: Session) -> tuple[Tensor, Tensor]:
        undisturbed = Loop.start(session, {"algorithm": TRAVELING}).train(range(7))
        first = Loop.start(session, {"algorithm": TRAVELING})
        first.train(range(4))
        with first.wrapped.use_average(1.0):
            pass
        weights, state = deepcopy((first.model.state_dict(), first.wrapped.state_dict()))
        resumed = Loop.start(session, {"algorithm": TRAVELING})
        resumed.model.load_state_dict(weights)
        resumed.wrapped.load_state_dict(state)
        assert torch.equal(first.train(range(4, 7)), undisturbed)
        assert torch.equal(resumed.train(range(4, 7)), undisturbed)
        assert first.wrapped.read_statistics()["neighbor_distance"] > 0
        session.unwrap(resumed.model)
        return undisturbed, resumed.weights

    (own, mean), (other, _) = in_sessions(work, 2, "gloo")
    torch.testing.assert_close(mean, (own + other) / 2)


@pytest.mark.parametrize("how", ["reset", "loaded", "renewed"])
def test_weights_that_were_replaced_on_the_way_get_no_change_of_the_earlier_ones(how: str) -> None:
    def work(session: Session) -> Tensor:
        loop = Loop.start(session, {"algorithm": TRAVELING})
        loop.train(range(4))
        loop.optimizer.param_groups[0]["lr"] = 0.0
        if how == "loaded":
            loop.model.load_state_dict({"0.weight": torch.full((4, 12), 5.0)})
        else:
            next(loop.model.parameters()).data.fill_(5.0)
        if how == "renewed":  # as after a load on one rank alone
            loop.wrapped.replica.follow_weights(find_weight_copies(loop.wrapped.replica))
        return loop.train(range(4, 6))

    assert (torch.stack(in_sessions(work, 2)) == 5).all()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"every": 2}, "give `every: 3` or more"),
        ({"order": "combine-then-adapt"}, "omit `order`"),
        ({"mixer": "pairwise"}, "`mixer: pairwise`, which has a timing of its own"),
        ({"mixer": "scheduled-streams"}, "a timing of its own"),
    ],
)
def test_other_timings_are_refused(options: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        class_of("dsgd")(local=sgd(LR), **{"every": 3, "overlap": 3} | options)


def test_survival_is_refused() -> None:
    with pytest.raises(ConfigError, match="unless `overlap` is at most 1"):
        in_sessions(lambda session: Loop.start(session, {"algorithm": TRAVELING}), 2, survive=True)
