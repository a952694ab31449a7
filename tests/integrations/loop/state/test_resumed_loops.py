"""A resumed script takes the steps that an uninterrupted one would, or is told to name its epoch.

A script that begins at its saved epoch must not end with success without having taken a step.
"""

from collections.abc import Callable, Iterable
from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import Tensor

from decentral.config import Transport
from decentral.config.registry import METHODS
from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.every_method import Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ELSEWHERE, REFUSALS
from tests.integrations.loop.surviving_loops import check_survival

pytestmark = IGNORE_NOTICES_OF_METHODS


class Script:
    """Notes the steps that it takes, and the checkpoints that it writes."""

    def __init__(self, session: Session, saved: Any = None, **arguments: Any) -> None:
        self.loop: Any = Loop.start(session, arguments)
        self.parts = self.loop.model, self.loop.optimizer, self.loop.wrapped
        self.taken: list[int] = []
        self.checkpoints: dict[int, Any] = {}
        if saved is not None:
            self.load(saved)

    def load(self, saved: Any) -> None:
        for part, state in zip(self.parts, deepcopy(saved), strict=True):
            part.load_state_dict(state)

    def save(self, step: int = -1) -> Any:
        self.checkpoints[step] = deepcopy([part.state_dict() for part in self.parts])
        return self.checkpoints[step]

    def train(self, steps: int, **keywords: Any) -> list[int]:
        """Return all steps so far."""
        for step in self.loop.optimizer.steps(steps, **keywords):
            self.loop.optimizer.step(self._backpropagate)
            self.taken.append(step)
        return self.taken

    def train_epochs(self, epochs: Iterable[int], lengths: Callable[[int], int] = lambda _: 4) -> list[int]:
        for epoch in epochs:
            self.train(lengths(epoch), epoch=epoch)
        return self.taken

    def _backpropagate(self) -> None:
        self.loop.optimizer.zero_grad()
        (self.loop.model(torch.ones(12)) - 1 - self.loop.wrapped.world.rank).square().mean().backward()


def start(saved: Any = None) -> Script:
    return Script(Session(World.single_rank(Transport())), saved)


@pytest.mark.parametrize("name", [name for name in METHODS if name not in REFUSALS | ELSEWHERE])
@pytest.mark.long_except("qg-dsgdm", "streaming")
def test_a_script_resumes_at_its_saved_epoch_or_at_the_first(name: str) -> None:
    arguments = build_wrap_arguments(name)

    def train_whole(session: Session) -> tuple[Any, Tensor]:
        script = Script(session, **arguments)
        script.train_epochs(range(2))
        saved = script.save()
        script.train_epochs(range(2, 4))
        return saved, script.loop.weights

    def resume(session: Session) -> list[int]:
        saved, weights = whole[session.world.rank]
        script = Script(session, saved, **arguments)
        script.train_epochs(range(first, 4))
        assert script.loop.optimizer.loop.job_step == 16
        assert script.loop.wrapped.replica.is_asynchronous or torch.equal(script.loop.weights, weights)
        return script.taken

    whole = in_sessions(train_whole)
    for first in (2, 0):  # noqa: B007
        assert min(step for taken in in_sessions(resume) for step in taken) == 8


@pytest.mark.parametrize("epochs", [1, 2])
def test_loops_that_do_not_name_their_epoch_are_refused_and_all_advice_works(epochs: int) -> None:
    first = start()
    for _ in range(epochs):
        first.train(4)
    step = 4 * epochs
    script = start(first.save())
    for _ in range(2):
        with pytest.raises(ConfigError, match=rf"steps\(4, epoch=epoch\).*steps\({step + 4}, start={step}\).*start=0"):
            script.train(4)
    assert script.train(4, epoch=epochs) == [*range(step, step + 4)]
    assert start(first.save()).train(step + 4, start=step) == [*range(step, step + 4)]
    script = start(first.save())
    script.train(4, start=0)
    for _ in range(2):
        script.train(4)
    assert script.taken == [*range(step, 12)]


def test_an_only_loop_takes_its_remaining_steps() -> None:
    first = start()
    first.train(9, every={3: first.save})
    assert start(first.checkpoints[3]).train(9) == [*range(3, 9)]
    assert start(first.checkpoints[3]).train(9 - 3) == [*range(3, 9)]
    assert start(first.checkpoints[6]).train(9 - 6, every={2: lambda _: None}) == [*range(6, 9)]
    assert start(first.save()).train(11) == [9, 10]
    finished = start(first.checkpoints[9])
    assert finished.train(9) == []
    with pytest.raises(ConfigError, match="epoch=epoch"):  # so it was not the only one
        finished.train(9)


def test_epochs_of_unequal_lengths_resume_within_an_epoch() -> None:
    first = start()
    for epoch in range(3):
        first.train(3 + epoch, epoch=epoch, every={1: first.save})
    for first_epoch in (0, 2):
        assert start(first.checkpoints[9]).train_epochs(range(first_epoch, 4), lambda epoch: 3 + epoch) == [
            *range(9, 18)
        ]
    assert start(first.checkpoints[7]).train_epochs([2], lambda _: 5) == [*range(7, 12)]


def test_a_checkpoint_of_the_script_itself_resumes_at_its_epoch() -> None:
    assert start().train_epochs([2, 3]) == [*range(8, 16)]
    assert start().train(4, epoch=2, start=10) == [10, 11]
    with pytest.raises(ConfigError, match="epoch=epoch"):
        start().train(4, start=8)
    with pytest.raises(ConfigError, match="found epoch=-1"):
        start().train(4, epoch=-1)


def test_a_loop_after_a_rollback_takes_its_own_number_of_steps() -> None:
    script = start()
    script.train(4)
    saved = script.save()
    script.train(4)
    script.load(saved)
    assert script.train(4)[8:] == [4, 5, 6, 7]


def test_the_first_loop_after_plain_steps_takes_its_own_number_of_steps() -> None:
    first = start()
    first.loop.train(range(5))
    script = start(first.save())
    script.loop.train(range(2))
    assert script.train(3) == [7, 8, 9]


def test_a_state_of_an_earlier_release_never_skips_an_epoch_unasked() -> None:
    """Such a state does not record its loop, so only a loop that has steps left needs no further argument."""
    first = start()
    first.train(4)
    saved = first.save()
    del saved[2]["loop"]
    with pytest.raises(ConfigError, match="epoch=epoch"):
        start(saved).train(4)
    assert start(saved).train(4, epoch=1) == [4, 5, 6, 7]
    assert start(saved).train(6) == [4, 5]
    repeating = start(saved)
    assert repeating.train(4, start=0) == []
    assert repeating.train(4) == [4, 5, 6, 7]


@pytest.mark.parametrize("name", ["dsgd", "streaming"])
@pytest.mark.long_except("dsgd")
def test_a_restarted_rank_rejoins_from_its_saved_epoch(name: str) -> None:
    check_survival(name, "cpu", "shared-memory", saved_epoch=1)
