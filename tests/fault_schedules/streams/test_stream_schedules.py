"""Some fixed schedules of streams hold, and each invariant notices the defect that it is there for."""

import shlex
from collections import Counter
from math import inf
from typing import Any

import pytest

from decentral.algorithms.streaming import member, owner, pace, responder
from decentral.algorithms.streaming.messages import add_differences_
from decentral.algorithms.streaming.outer_momentum import OuterMomentum
from decentral.algorithms.streaming.pace import Pace
from decentral.algorithms.streaming.streaming_node import StreamingNode
from tests.fault_schedules.__main__ import COMMAND, main
from tests.fault_schedules.simulation.observer import InvariantError
from tests.fault_schedules.streams.run import run_schedule

EVENTS = {"steps", "messages", "averages", "declines", "copies", "segments"}
FAULTS = {"freezes", "evaluations", "deaths", "returns"}


def test_fixed_schedules_hold_and_have_every_kind_of_fault() -> None:
    assert sum(map(run_schedule, [46, 118, 15]), Counter[str]()).keys() == EVENTS | FAULTS


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 300, 100))
def test_more_schedules_hold(first: int) -> None:
    assert main(["16", "--seed", str(first), "--method", "streams"]) == 0


@pytest.mark.long
@pytest.mark.parametrize("seed", [1798280947626241, 1798280947626305])
def test_an_owner_copies_in_16_bits(seed: int) -> None:
    """With offers of 1 bit it would make up only a part of its standstill, and pull its neighbors back."""
    run_schedule(seed)


def do_nothing(*_: Any, **__: Any) -> None:
    return None


def pay_half(*arguments: Any) -> None:
    add_differences_(*arguments[:-1], -0.5)


def is_dead(node: StreamingNode, other: int) -> bool:
    return other in node.peer.lost


MUTATIONS = {
    "averaging counts as the node's own way": (OuterMomentum, "follow", lambda *_, **__: 0.0, 17, "divergence"),
    "a fragment is in flight twice": (member, "find_holder", do_nothing, 34, "mean is not kept"),
    "the owner pays half": (owner, "add_differences_", pay_half, 9, "mean is not kept"),
    "nobody copies": (Pace, "is_outdated", lambda *_: False, 15, "pulled back"),
    "short pauses are standstills": (pace, "STANDSTILL", 5, 50, "has not stood still"),
    "endless patience": (Pace, "compute_patience_s", lambda *_: inf, 15, "during the standstill"),
    "no probes": (Pace, "begin_probes", lambda *_: [], 394, "during the standstill"),
    "late members are asked again": (StreamingNode, "is_absent", is_dead, 15, "more than `depth`"),
    "the dead are not forgotten": (responder, "forget_member", do_nothing, 9, "deadlock"),
}
"""What is replaced and by what, the seed from which to search, and words of the violation."""


def find_violation(seed: int) -> str:
    try:
        run_schedule(seed)
    except InvariantError as error:
        return str(error)
    return ""


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS)
def test_a_defect_is_found(mutation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    *replacement, first, violation = MUTATIONS[mutation]
    monkeypatch.setattr(*replacement)
    assert any(violation in find_violation(seed) for seed in range(first, first + 300))


@pytest.mark.long
def test_the_printed_command_replays_a_failure(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(owner, "add_differences_", pay_half)
    assert main(["3", "--seed", "0", "--method", "streams"]) == 1
    error, command, *_ = capsys.readouterr().out.splitlines()
    assert main(shlex.split(command.strip().removeprefix(COMMAND))) == 1
    assert error in capsys.readouterr().out.splitlines()


@pytest.mark.long
def test_the_step_under_way_at_a_slow_node_is_no_standstill() -> None:
    """Together with a late start and a short evaluation, it could add up to one and make the node copy."""
    run_schedule(1798281742062246)


@pytest.mark.long
def test_momentum_from_a_rare_average_carries_no_node_past_the_others() -> None:
    """A site takes many outer steps between two averages with a far node; the members' mean momentum diverges."""
    run_schedule(653)
