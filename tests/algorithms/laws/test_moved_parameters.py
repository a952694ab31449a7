"""A model whose parameters get other memory in each step trains as one whose parameters stay.

With cuDNN, `flatten_parameters()` of an LSTM moves its weights in each forward pass. If the new memory replaced the
mixed model, nodes would never average. In experiments, the gradients must follow the move too.
"""

from collections.abc import Iterable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.experiment.run import simulate
from decentral.integrations.loop.session import Session
from tests.algorithms.laws.methods import build_settings, build_wrap_arguments, prepare_run
from tests.algorithms.laws.wrapped_cases import CASES, count_ranks, has_own_loop, is_asynchronous, run_on_ranks
from tests.experiment.preparation.local_settings.methods import PRIVATE, SIMULATED
from tests.integrations.loop.every_method import Loop
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = IGNORE_NOTICES_OF_METHODS

ARGUMENTS = CASES | {"gt-hsgd": build_wrap_arguments("gt-hsgd")}
REPEATABLE = [name for name in CASES if has_own_loop(name) and not is_asynchronous(name)] + ["gt-hsgd"]


def move(parameters: Iterable[Tensor]) -> None:
    for parameter in parameters:
        parameter.data = parameter.data.clone()


def train(session: Session, name: str, dtype: torch.dtype, mover: str) -> Tensor:
    """Return the weights after some steps in which the forward pass, the optimizer or nobody moves them."""
    loop = Loop.start(session, ARGUMENTS[name], dtype=dtype)
    optimizer: Any = loop.optimizer
    if mover == "forward":
        loop.model.register_forward_hook(lambda *_: move(loop.model.parameters()))
    if mover == "optimizer":
        optimizer.inner.register_step_pre_hook(lambda *_: move(loop.model.parameters()))

    def compute_loss() -> Tensor:
        optimizer.zero_grad()
        loss = (loop.model(torch.eye(12, dtype=dtype)) - 9 - session.world.rank).square().mean()
        loss.backward()
        return loss

    for _ in optimizer.steps(6):
        optimizer.step(compute_loss)
        vector = loop.wrapped.model.held_vector
        assert torch.equal(loop.weights.flatten(), vector.to(dtype))
    return loop.weights


@pytest.mark.long_except("dsgd-float32", "streaming-float32", "gt-hsgd-bfloat16", "sa-srrw-bfloat16")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=["float32", "bfloat16"])
@pytest.mark.parametrize("name", ARGUMENTS)
def test_a_wrapped_loop_takes_moved_parameters_back(name: str, dtype: torch.dtype) -> None:
    def work(session: Session) -> None:
        expected, *others = (train(session, name, dtype, mover) for mover in ("nobody", "forward", "optimizer"))
        if name in REPEATABLE:
            assert all(torch.equal(weights, expected) for weights in others)

    run_on_ranks(work, count_ranks(name) if name in CASES else 2)


class Net(nn.Module):
    """A classifier of digits."""

    def __init__(self, moves: bool) -> None:
        super().__init__()
        self.moves = moves
        self.layer = nn.Linear(64, 10)

    def forward(self, inputs: Tensor) -> Tensor:
        move(self.parameters() if self.moves else ())
        return self.layer(inputs.flatten(1))


@pytest.mark.long_except("allreduce")
@pytest.mark.parametrize("name", [name for name in SIMULATED if name not in PRIVATE])  # torch.func refuses a move
def test_an_experiment_takes_moved_parameters_back(name: str) -> None:
    def run(moves: bool) -> dict[str, Tensor]:
        settings = build_settings(name, model={"name": f"{__name__}:Net", "moves": moves}, rounds=6)
        return simulate(prepare_run(settings), lambda _: None)[1].state_dict()

    torch.testing.assert_close(run(moves=True), run(moves=False), rtol=0, atol=0)
