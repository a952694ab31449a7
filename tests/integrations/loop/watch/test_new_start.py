"""Weights that are loaded after `wrap` are the algorithm's new start; ordinary edits of the weights are not.

If DiLoCo and others kept the weights of the time of `wrap` as their anchor, they would take the loading for a step.
"""

import copy
from collections.abc import Callable
from functools import cache
from pathlib import Path
from traceback import format_exception
from typing import Any
from unittest.mock import patch
from zlib import crc32

import pytest
import torch
from safetensors.torch import load_model, save_file
from torch import Tensor, nn

from decentral.errors import ConfigError, LostNeighborError
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.watch import new_start
from tests.integrations.loop.every_method import CASES, EVERY, Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.support.combinations import for_each

pytestmark = [
    pytest.mark.usefixtures("looks_often"),
    IGNORE_NOTICES_OF_METHODS,
    pytest.mark.filterwarnings("ignore:.*needs equal initial weights"),
]
DILOCO = CASES["diloco"]
NEAR_BEST = 0.9


def load(loop: Loop, weights: float | Tensor) -> None:
    loop.model.load_state_dict({"0.weight": torch.zeros_like(loop.weights) + weights})


def exchanges_before_gradient(loop: Loop) -> bool:
    """Whether the next round does; it then cannot be begun again, and leaves out the gradient of a new start."""
    loop.model(torch.zeros(12))
    return not loop.wrapped.replica.can_withdraw


@pytest.mark.long_except("sparseloco")  # tests/algorithms/laws loads weights into every method
@pytest.mark.parametrize("name", CASES)
def test_loaded_weights_are_the_start_of_every_method(name: str) -> None:
    """Before the first step and later, the run goes on exactly as one that was wrapped with these weights."""

    def work(session: Session) -> None:
        expected = Loop.start(session, CASES[name], NEAR_BEST).train(range(7))
        loop = Loop.start(session, CASES[name], -3.0)
        load(loop, NEAR_BEST)
        assert torch.equal(loop.train(range(7)), expected)
        if not loop.wrapped.replica.has_memory:
            return  # the model is all that the next round knows
        load(loop, NEAR_BEST)
        if exchanges_before_gradient(loop):
            loop.train([99])
        assert torch.equal(loop.train(range(7)), expected)

    in_sessions(work)


def train_after_unequal_loads(name: str, steps_before: int, weights_by_rank: dict[int, float]) -> list[Tensor]:
    """Return each rank's weights after a jump from about -3, and further steps at a tiny rate."""

    def work(session: Session) -> Tensor:
        loop = Loop.start(session, CASES[name], -3.0, lr=1e-5)
        loop.train(range(steps_before))
        if session.world.rank in weights_by_rank:
            load(loop, weights_by_rank[session.world.rank])
        return loop.train(range(steps_before, steps_before + 2 * EVERY + 1))

    return in_sessions(work)


@cache
def describe(name: str) -> tuple[bool, bool]:
    """Return whether a method needs equal models, and whether it needs one start."""
    rounds = in_sessions(lambda session: Loop.start(session, CASES[name]).wrapped.replica)[0]
    return rounds.needs_equal_models, rounds.needs_one_start


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_ranks_may_load_different_weights(name: str) -> None:
    """Before the first step, and later between two communications."""

    def work(session: Session) -> None:
        loop = Loop.start(session, CASES[name], -3.0, lr=1e-5)
        for middle in (-1, 1):
            load(loop, middle + 0.01 * (session.world.rank - 1))
            assert (loop.train(range(2 * EVERY + 1)) - middle).abs().max() < 0.1

    in_sessions(work)


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
@for_each(steps_before=[0, 4])
def test_one_rank_may_load_weights(name: str, steps_before: int) -> None:
    """Its neighbors move towards it, as from different first models; or all take its weights; or it is refused."""
    needs_equal_models, needs_one_start = describe(name)
    if steps_before and needs_equal_models:
        with pytest.raises(ConfigError, match="load them on every rank"):
            train_after_unequal_loads(name, steps_before, {0: 1.0})
        return
    models = torch.stack(train_after_unequal_loads(name, steps_before, {0: 1.0}))
    if needs_one_start and not steps_before:
        assert (models - 1).abs().max() < 0.01
    else:
        assert -3 < models.mean() < 0  # the mean was -5/3; RelaySGD and robust rules do not keep it
        assert models.abs().max() < 5


def test_one_rank_loads_while_the_others_wait_elsewhere() -> None:
    """They take local steps, and end; rank 0 renews its anchor."""

    def work(session: Session) -> Tensor:
        loop = Loop.start(session, {"algorithm": {"name": "gasloc", "every": 100}})
        loop.train(range(2))
        if session.world.rank == 0:
            load(loop, 5.0)
        loop.train([2])
        anchor: Tensor = loop.wrapped.state_dict()["algorithm"]["rule.anchor"]
        session.join([loop.model])
        return anchor

    assert [anchor.unique().item() for anchor in in_sessions(work)] == [5, 0, 0]


def test_a_load_on_one_rank_is_refused_where_nodes_need_equal_models() -> None:
    def work(session: Session) -> None:
        loop = Loop.start(session, DILOCO)
        loop.train(range(2))
        if session.world.rank == 1:
            load(loop, 5.0)
        with pytest.raises(ConfigError if session.world.rank == 1 else LostNeighborError):
            loop.train([2])

    in_sessions(work, 2)


def test_weights_of_one_rank_before_the_first_step_are_those_of_all() -> None:
    with pytest.warns(UserWarning, match="all ranks continue from the weights of node 1"):
        models = train_after_unequal_loads("diloco", 0, {1: 1.0})
    assert (torch.stack(models) - 1).abs().max() < 0.01


def load_by_safetensors(loop: Loop, folder: Path) -> None:
    save_file({"0.weight": torch.full((4, 12), NEAR_BEST)}, folder / "model.safetensors")
    load_model(loop.model, folder / "model.safetensors")


WAYS: dict[str, Callable[[Any, Path], object]] = {
    "submodule": lambda loop, _: loop.model[0].load_state_dict({"weight": torch.full((4, 12), NEAR_BEST)}),
    "safetensors": load_by_safetensors,
    "init": lambda loop, _: nn.init.constant_(loop.model[0].weight, NEAR_BEST),
    "data": lambda loop, _: loop.model[0].weight.data.fill_(NEAR_BEST),
    "new data": lambda loop, _: setattr(loop.model[0].weight, "data", torch.full((4, 12), NEAR_BEST)),
}


@pytest.mark.diagonal
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("after_forward", [False, True])
def test_every_change_before_the_first_step_counts(
    session: Session, way: str, after_forward: bool, tmp_path: Path
) -> None:
    loop = Loop.start(session, DILOCO)
    if after_forward:
        loop.model(torch.ones(12))
    WAYS[way](loop, tmp_path)
    assert torch.equal(loop.train(range(7)), Loop.start(session, DILOCO, NEAR_BEST).train(range(7)))


def swap(loop: Loop, *, into_by_load: bool = True, back_by_load: bool = True) -> None:
    weights, parameter = loop.weights, next(loop.model.parameters())
    for by_load, values in ((into_by_load, weights / 2), (back_by_load, weights)):
        load(loop, values) if by_load else parameter.data.copy_(values)


def clamp(loop: Loop) -> None:
    next(loop.model.parameters()).data.clamp_(max=0.05)


def load_within_average(loop: Loop) -> None:
    with loop.wrapped.use_average(1.0):
        load(loop, 7.0)


EDITS: dict[str, Callable[[Loop], object]] = {
    "clamping": clamp,
    "swap": swap,
    "swap, back by hand": lambda loop: swap(loop, back_by_load=False),
    "swap by hand, back by a load": lambda loop: swap(loop, into_by_load=False),
    "clamping and a swap": lambda loop: (clamp(loop), swap(loop)),
    "a load of the same": lambda loop: loop.model.load_state_dict(copy.deepcopy(loop.model.state_dict())),
    "average": load_within_average,
}


@pytest.mark.diagonal
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("period", [1, 2])
def test_ordinary_edits_are_no_new_start(session: Session, edit: str, period: int) -> None:
    loop = Loop.start(session, DILOCO)
    for step in range(0, 8, period):
        loop.train(range(step, step + period))
        EDITS[edit](loop)
    assert loop.wrapped.replica.origin == 0


def test_a_change_by_hand_is_a_new_start_if_it_is_loaded(session: Session) -> None:
    loop = Loop.start(session, DILOCO)
    loop.train(range(4))
    next(loop.model.parameters()).data.fill_(NEAR_BEST)
    loop.model.load_state_dict(loop.model.state_dict())
    assert torch.equal(loop.train(range(7)), Loop.start(session, DILOCO, NEAR_BEST).train(range(7)))


def test_parameters_of_16_bits_are_loaded_and_resumed(session: Session) -> None:
    """The algorithm works on a float32 vector, which no state dict of the model holds."""

    def start(weights: float) -> Loop:
        return Loop.start(session, DILOCO, weights, dtype=torch.bfloat16)

    loop, resumed = start(-3.0), start(-3.0)
    loop.train(range(4))
    load(loop, NEAR_BEST)
    assert torch.equal(loop.train(range(7)), start(NEAR_BEST).train(range(7)))
    resumed.wrapped.load_state_dict(loop.wrapped.state_dict())
    load(resumed, loop.weights)
    assert torch.equal(resumed.train(range(7)), loop.train(range(7)))


def test_a_load_after_every_step_is_a_new_start_only_once(session: Session) -> None:
    loop = Loop.start(session, DILOCO)
    with pytest.warns(UserWarning, match="loaded after consecutive steps"):
        loop.train(range(8), lambda: load(loop, loop.weights.clamp(max=0.001)))
    assert loop.wrapped.replica.origin == 1


@pytest.mark.parametrize("steps_before", [0, 4])
def test_a_new_start_is_saved_before_and_after_its_step(session: Session, steps_before: int) -> None:
    straight = Loop.start(session, DILOCO)
    straight.train(range(steps_before))
    load(straight, NEAR_BEST)
    for _ in range(2):
        resumed = Loop.start(session, DILOCO)
        resumed.wrapped.load_state_dict(straight.wrapped.state_dict())
        load(resumed, straight.weights)
        assert torch.equal(resumed.train(range(4)), straight.train(range(4)))


def test_a_state_has_the_checksum_that_releases_have_saved(session: Session) -> None:
    """It is of 32 evenly spaced elements of each parameter. With other ones, a resumed method would start anew."""
    model = nn.Linear(20, 5)
    nn.utils.vector_to_parameters(torch.arange(105.0), model.parameters())
    session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), **DILOCO)
    probe = torch.tensor([*(index * 100 // 32 for index in range(32)), *range(100, 105)], dtype=torch.float32)
    assert set(session.find_wrapped(model).state_dict()["weights"]) == {crc32(probe.numpy().tobytes())}


def test_a_state_of_other_weights_starts_anew(session: Session) -> None:
    loop = Loop.start(session, DILOCO)
    loop.train(range(4))
    loop.wrapped.load_state_dict(loop.wrapped.state_dict())
    load(loop, NEAR_BEST)
    with pytest.warns(UserWarning, match="state that belongs to different weights"):
        assert torch.equal(loop.train(range(7)), Loop.start(session, DILOCO, NEAR_BEST).train(range(7)))


def test_a_load_within_a_loop_of_tokens_is_refused() -> None:
    """The next token would replace the weights."""

    def work(session: Session) -> None:
        loop = Loop.start(session, {"algorithm": "mcgd"})
        optimizer: Any = loop.optimizer
        for step in optimizer.steps(3):
            loop.train([step])
            if step == 1:
                load(loop, NEAR_BEST)

    with pytest.raises((ConfigError, LostNeighborError)) as failure:  # of the node that has loaded, or of another
        in_sessions(work)
    assert "load them between two loops" in "".join(format_exception(failure.value))


@pytest.mark.long_except("adapt-while-communicate")
@pytest.mark.parametrize("order", ["adapt-while-communicate", "combine-then-adapt"])
def test_a_method_without_memory_keeps_what_is_loaded_after_its_round_has_communicated(order: str) -> None:
    """Only such a load costs the round's gradient. Each second round communicates, and no load needs a vote."""

    def work(session: Session) -> None:
        loop = Loop.start(session, {"algorithm": {"name": "dsgd", "order": order, "every": 2}})
        edits = [lambda: load(loop, 2.0), lambda: load(loop, 3.0), lambda: swap(loop, into_by_load=False)]
        has_kept = []
        for edit in edits:
            for step in range(2):
                load(loop, -1.0)
                has_communicated = exchanges_before_gradient(loop)
                edit()
                loaded = loop.weights
                has_kept.append((has_communicated, torch.equal(loop.train([step]), loaded)))
        assert sorted(has_kept) == [(False, False)] * 3 + [(True, False), (True, True), (True, True)]
        assert loop.wrapped.replica.origin == 0
        assert loop.wrapped.state_dict()["weights"] is None

    with patch.object(new_start.Votes, "gather_in_step", None):
        in_sessions(work, 2)
