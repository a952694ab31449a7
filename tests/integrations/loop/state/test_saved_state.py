"""`decentral.state_dict` of every method is saved, read and resumed; states of other methods are refused by option."""

from dataclasses import dataclass, field, make_dataclass
from itertools import permutations
from typing import Any

import pytest
import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.runtime.state_serialization import pack, unpack
from tests.integrations.loop.every_method import CASES, SPARSE, Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.state.round_trip import write_and_read

pytestmark = IGNORE_NOTICES_OF_METHODS

ORDERS = list(permutations(range(3)))


@pytest.mark.long_except("choco, overlapped", "slowmo")
@pytest.mark.parametrize("name", CASES)
def test_every_method_resumes_bit_for_bit(name: str) -> None:
    """The state is saved between two communications, and each rank loads its three parts in another order."""

    def work(session: Session) -> None:
        straight = Loop.start(session, CASES[name])
        straight.train(range(4))
        parts = (straight.model, straight.optimizer, straight.wrapped)
        saved = write_and_read([part.state_dict() for part in parts])
        expected = straight.train(range(4, 8))
        resumed = Loop.start(session, CASES[name], weights=-5.0)
        for shift, loop in enumerate((resumed, straight)):  # in a new run, and as a step back in the old one
            for index in ORDERS[3 * shift + session.world.rank]:
                (loop.model, loop.optimizer, loop.wrapped)[index].load_state_dict(saved[index])
            assert torch.equal(loop.train(range(4, 8)), expected)

    in_sessions(work)


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"every": 2}, "`algorithm.every` is 1; required: 2"),
        ({"compression": {"name": "top-k", "fraction": 0.5}}, "`algorithm.compression.fraction` is 0.3; required: 0.5"),
        ({"compression": "sign"}, r"`algorithm.compression` is TopK\(.*required: Sign\("),
        ({"name": "beer"}, "`algorithm` is Choco; required: BEER"),
    ],
)
def test_a_refusal_names_the_option(session: Session, changed: dict[str, Any], message: str) -> None:
    saved = Loop.start(session, {"algorithm": {"name": "choco", **SPARSE}}).wrapped.state_dict()
    other = Loop.start(session, {"algorithm": {"name": "choco", **SPARSE, **changed}})
    with pytest.raises(ConfigError, match=message):
        other.wrapped.load_state_dict(saved)


def test_other_states_are_refused(session: Session) -> None:
    loop = Loop.start(session, {"algorithm": "diloco"})
    saved = loop.wrapped.state_dict()
    for wrong, message in [
        (loop.optimizer.state_dict(), "pass what decentral.state_dict returned"),
        (saved | {"version": 99}, "update decentral"),
        (saved | {"layout": 1}, "different shapes"),
        (saved | {"algorithm": {}}, "state.momentum cannot be restored"),
    ]:
        with pytest.raises(ConfigError, match=message):
            loop.wrapped.load_state_dict(wrong)


def test_the_first_form_is_loaded_without_options_that_came_later(session: Session) -> None:
    """As release 4489214 wrote it, but before `outer_lr` and `momentum` existed. A new option must void no state."""
    anchor = torch.full((48,), 3.0)
    method = "DiLoCo(compression='none', every=3, outer_momentum=0.9)"
    loop = Loop.start(session, {"algorithm": {"name": "diloco", "every": 3}})
    topology = loop.wrapped.plan.description.rpartition(")")[2]
    saved = {"version": 1, "node": 0, "nodes": 1, "method": method + topology, "round": 2}
    loop.wrapped.load_state_dict(saved | {"algorithm": {"anchor": anchor}})
    loaded = loop.wrapped.state_dict()
    assert loaded["round"] == 2
    assert torch.equal(loaded["algorithm"]["anchor"], anchor)
    assert not loaded["algorithm"]["momentum"].any()
    other = Loop.start(session, {"algorithm": {"name": "diloco", "every": 3, "outer_lr": 0.5}})
    with pytest.raises(ConfigError, match=r"`algorithm.outer_lr` is 0.7; required: 0.5"):
        other.wrapped.load_state_dict(saved | {"algorithm": {}})


@dataclass(slots=True)
class ByEdge(State):
    counts: dict[tuple[int, int], int] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Counting(Algorithm):
    note: str = "a, b) = 'c'"
    transform: Any = None

    def init(self, x: Tensor, peer: Peer) -> ByEdge:
        return ByEdge(x, self.local.bind(x, peer.layout))

    async def step(self, state: ByEdge, peer: Peer) -> Tensor:  # type: ignore[override]
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        state.counts[0, peer.round] = peer.round
        return loss


def test_own_methods_may_have_any_options_and_tuples_as_keys(session: Session) -> None:
    first, second = (Loop.start(session, {"algorithm": {"name": Counting, "transform": lambda x: x}}) for _ in "ab")
    first.train(range(2))
    second.wrapped.load_state_dict(write_and_read(first.wrapped.state_dict()))
    assert second.wrapped.replica.state.counts == {(0, 0): 0, (0, 1): 1}  # type: ignore[attr-defined]


def test_a_field_that_a_checkpoint_lacks_keeps_its_initial_value() -> None:
    """In a dataclass within the State too, and if the State has become a subclass."""
    old_inner = make_dataclass("Inner", [("a", int)])
    inner = make_dataclass("Inner", [("a", int), ("added", int)])
    old = make_dataclass("Outer", [("inner", object)])
    new = make_dataclass("Larger", [("added", int)], bases=(old,))
    old.__module__, globals()["Outer"] = __name__, old
    fresh = new(inner(0, 7), 8)
    assert unpack(*pack(old(old_inner(1)), "state"), fresh) is fresh
    assert fresh == new(inner(1, 7), 8)
