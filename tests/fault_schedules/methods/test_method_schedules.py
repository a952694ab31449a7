"""Some fixed schedules hold, and each invariant notices the defect that it is there for."""

import shlex
from collections import Counter
from math import inf
from typing import Any

import numpy as np
import pytest

from decentral.algorithms import STREAMING_METHODS, GradientTracking, MomentumTracking
from decentral.algorithms.mixers.newest_value import NewestValue
from decentral.algorithms.mixers.pairwise import Pairwise
from decentral.algorithms.tokens.fault_tolerant_round import FaultTolerantRound
from decentral.config.registry import METHODS, class_of
from decentral.runtime.survival.protocol.membership import Membership
from decentral.topology.mixing import Row
from tests.fault_schedules.__main__ import COMMAND, check_seed, main, parse_runs
from tests.fault_schedules.methods.catalog import choose_method, list_methods
from tests.fault_schedules.methods.run import run_schedule
from tests.fault_schedules.simulation import effects

FAULTS = {"crashes", "returns", "late messages", "held messages", "corruptions"}
PASS_ON, TICK = FaultTolerantRound.pass_on, Membership.tick


def test_fixed_schedules_hold_and_have_every_kind_of_fault() -> None:
    labels = "dsgd awc", "sgp", "d2", "ad-psgd", "swift max_delay=0", "async-gradient-push", "mcgd tokens=3"
    counts = sum((run_schedule(label, seed)[0] for seed, label in enumerate(labels)), Counter[str]())
    assert counts.keys() >= FAULTS


@pytest.mark.long
@pytest.mark.parametrize(("turn", "label"), [*enumerate(list_methods())], ids=list_methods())
def test_every_method_holds(turn: int, label: str) -> None:
    """The settings take turns at five schedules."""
    assert [check_seed(label, seed % 5).error for seed in (turn, turn + 2)] == ["", ""]


def test_seeds_choose_every_method_that_survives() -> None:
    surviving = {name for name in METHODS if name != "ddp" and class_of(name).survives}
    surviving -= STREAMING_METHODS.keys()  # which have the schedules of `streams/`
    surviving -= {"tree-allreduce"}  # which has those of `tests/runtime/survival/trees/`
    assert {choose_method(seed).split()[0] for seed in range(1000)} == surviving | {"slowmo"}  # by an option


@pytest.mark.parametrize("label", ["dsgd awc", "ad-psgd", "mcgd tokens=3"])
def test_a_seed_gives_the_same_bits(label: str) -> None:
    np.testing.assert_equal(run_schedule(label, 3), run_schedule(label, 3))


def test_seeds_are_fresh_by_default() -> None:
    assert parse_runs(["1"])[1] != parse_runs(["1"])[1]


def do_nothing(*_: Any) -> None:
    return None


async def await_nothing(*_: Any) -> None:
    return None


def tick_at_one_end(membership: Membership[Any]) -> None:
    for edge in membership.open_edges:
        edge.heard_s = inf if membership.node > edge.neighbor else edge.heard_s
    TICK(membership)


def ask_nobody(_: Membership[Any]) -> list[int]:
    return []


def refuse_without_counting(membership: Membership[Any], faults: Any) -> None:
    membership.lose(*faults, "refused")


def lose_weights(row: Row, lost: Any) -> Row:
    weights = {j: weight for j, weight in row.weights.items() if j not in lost}
    return Row(row.node, weights, tuple(j for j in row.to if j not in lost))


async def pass_on_twice(round: FaultTolerantRound, token: Any, to: int) -> None:
    await round.peer.send(to, token.to_payload(), round.kinds)
    await PASS_ON(round, token, to)


async def pass_on_too_old(round: FaultTolerantRound, token: Any, to: int) -> None:
    token.visit += 2
    await PASS_ON(round, token, to)


MUTATIONS = {
    "no check of values": (effects, "check_values", do_nothing, "dsgd atc", "damaged"),
    "one-sided drop": (Membership, "tick", tick_at_one_end, "swift", "one side only"),
    "endless patience": (Membership, "tick", do_nothing, "dsgd atc", "deadlock"),
    "no quarantine": (Membership, "refuse", refuse_without_counting, "dsgd atc", "quarantine is broken"),
    "no repair": (Membership, "list_neighbors_to_ask", ask_nobody, "swift", "not made again"),
    "nothing to forget": (Membership, "pop_lost_neighbors", ask_nobody, "gradient-tracking mixed", "mass of ["),
    "gossip loses weights": (Row, "without", lose_weights, "dsgd atc", "mass of node"),
    "push-sum loses weights": (Row, "without", lose_weights, "async-gradient-push", "mass of all"),
    "replies are ignored": (Pairwise, "_handle_message", await_nothing, "ad-psgd", "mass of all"),
    "tracking does not forget": (GradientTracking, "forget", do_nothing, "gradient-tracking mixed", "mass of ["),
    "momenta do not forget": (MomentumTracking, "forget", do_nothing, "momentum-tracking", "corrections"),
    "swift does not forget": (NewestValue, "forget", do_nothing, "swift", "not forgotten"),
    "ad-psgd does not forget": (Pairwise, "forget", do_nothing, "ad-psgd max_delay=0", "deadlock"),
    "no averaging": (NewestValue, "_average", do_nothing, "swift", "consensus does not shrink"),
    "tokens are sent twice": (FaultTolerantRound, "pass_on", pass_on_twice, "mcgd tokens=3", "doubled"),
    "tokens skip visits": (FaultTolerantRound, "pass_on", pass_on_too_old, "mcgd tokens=3", "tokens and their visits"),
    "no token is restored": (FaultTolerantRound, "restore_token", await_nothing, "mcgd tokens=3", "deadlock"),
}
"""What is replaced and by what, the method, and words of the violation."""


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS)
def test_a_defect_is_found(mutation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    *replacement, label, violation = MUTATIONS[mutation]
    with monkeypatch.context() as patch:
        patch.setattr(*replacement)
        seed = next((seed for seed in range(100) if violation in check_seed(label, seed).error), None)
    assert seed is not None
    assert not check_seed(label, seed).error


def test_the_printed_command_replays_a_failure(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Row, "without", lose_weights)
    assert main(["3", "--seed", "0"]) == 1
    error, command, *_ = capsys.readouterr().out.splitlines()
    assert main(shlex.split(command.strip().removeprefix(COMMAND))) == 1
    assert error in capsys.readouterr().out.splitlines()
