"""Between two steps the model is the user's, under every method that mixes after its step.

If a thread sent whatever the model holds, a moving average that one rank validates would ruin all models. Changes that
arrive must not be added when the next forward pass begins, since the loop may have clamped or pruned the weights. The
weights here are written through `data`, which neither hooks nor versions show.
"""

from threading import Barrier
from time import sleep

import pytest
import torch
from torch import Tensor

from decentral.integrations.loop.session import Session
from tests.algorithms.laws.wrapped_cases import (
    CASES,
    count_ranks,
    has_own_loop,
    is_asynchronous,
    list_cases,
    run_on_ranks,
)
from tests.integrations.loop.every_method import Loop
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = IGNORE_NOTICES_OF_METHODS

WRITTEN = torch.linspace(0.9, 1.1, 48).view(4, 12)
FAR = torch.full((4, 12), 1e4)
"""Any trace of these weights is far larger than what a few steps can change."""

EXCEPTIONS = {
    "dsgd, mixing first": "mixes before its gradient, as its name says",
}
"""Methods that do not mix after their step, besides those that compute on request, each with the reason."""
LAWFUL = [name for name in CASES if has_own_loop(name) and name not in EXCEPTIONS]


def write(loop: Loop, weights: Tensor) -> None:
    next(loop.model.parameters()).data.copy_(weights)


def train(loop: Loop, steps: range, name: str) -> None:
    """Take some steps; asynchronous ranks leave their messages some time to travel."""
    loop.train(steps, after_step=lambda: sleep(0.002 * is_asynchronous(name)))


def hold_far_weights(loop: Loop, name: str, together: Barrier) -> None:
    """Let rank 0 hold other weights while the others step, if they can, and then through an average."""
    is_holding = loop.wrapped.world.rank == 0
    own = loop.weights
    if is_holding:
        write(loop, FAR)
    together.wait()
    if is_asynchronous(name) and not is_holding:
        train(loop, range(6), name)
    together.wait()
    with loop.wrapped.use_average(20.0):
        pass
    if is_holding:
        write(loop, own)


@pytest.mark.parametrize("name", list_cases(LAWFUL))
def test_what_a_loop_writes_is_seen_and_merged_and_reaches_no_other_node_for_a_while(name: str) -> None:
    together = Barrier(count_ranks(name), timeout=60)

    def work(session: Session) -> None:
        loop = Loop.start(session, CASES[name], lr=1e-3)
        seen: list[Tensor] = []
        loop.model[0].register_forward_hook(lambda *_: seen.append(loop.weights))  # type: ignore[index]
        train(loop, range(3), name)
        hold_far_weights(loop, name, together)
        train(loop, range(3, 7), name)
        assert loop.weights.abs().max() < 1

        write(loop, WRITTEN)
        together.wait()
        train(loop, range(7, 8), name)  # in which methods with local steps communicate
        assert torch.equal(seen[-1], WRITTEN)

        write(loop, WRITTEN)
        with loop.wrapped.use_average(20.0):
            torch.testing.assert_close(loop.weights, WRITTEN)

    run_on_ranks(work, together.parties)
