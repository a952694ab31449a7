"""Under gossip as under DDP, ignored parameters and those outside the model stay each rank's own, and are trained."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.config.registry import METHODS
from decentral.errors import ConfigError, Notice
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.state.shared_state import SharedOptimizer
from tests.algorithms.laws.methods import NODES
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ELSEWHERE, REFUSALS, choose_settings

pytestmark = [IGNORE_NOTICES_OF_METHODS, pytest.mark.filterwarnings("ignore:nodes exchanged nothing")]

STEPS = 6


class Script:
    """Each rank has an expert that DDP ignores, and a head outside the model; their shapes differ by rank."""

    def __init__(self, session: Session, *, ignores: bool = True, momentum: float = 0.0, **arguments: Any) -> None:
        self.rank = session.world.rank
        self.model = nn.Linear(4, 4)
        self.model.expert = nn.Parameter(torch.zeros(1 + self.rank * ignores))
        self.model._ddp_params_and_buffers_to_ignore = ["expert"] * ignores
        self.head = nn.Parameter(torch.zeros(2 + self.rank))
        optimizer = torch.optim.SGD([*self.model.parameters(), self.head], 0.05, momentum=momentum)
        _, self.optimizer = session.wrap(self.model, optimizer, **arguments)
        self.wrapped = session.find_wrapped(self.model)

    def compute_loss(self) -> Tensor:
        self.optimizer.zero_grad()
        shared = self.model(torch.full((4,), 1.0 + self.rank)).square().mean()
        loss = shared + compute_own_loss(self.model.expert, self.rank) + compute_own_loss(self.head, self.rank)
        loss.backward()
        return loss

    def train(self) -> int:
        """Return the number of this rank's steps."""
        return len([self.optimizer.step(self.compute_loss) for _ in self.optimizer.steps(STEPS)])


def compute_own_loss(parameter: Tensor, rank: int) -> Tensor:
    return (parameter - 1 - rank).square().sum()


def train_alone(like: Tensor, rank: int, steps: int, momentum: float = 0.0) -> Tensor:
    parameter = nn.Parameter(torch.zeros_like(like))
    optimizer = torch.optim.SGD([parameter], 0.05, momentum=momentum)
    for _ in range(steps):
        optimizer.zero_grad()
        compute_own_loss(parameter, rank).backward()
        optimizer.step()
    return parameter


def check_own_training(momentum: float = 0.0, **arguments: Any) -> None:
    def work(session: Session) -> None:
        script = Script(session, momentum=momentum, **arguments)
        steps = script.train()
        with script.wrapped.use_average(20.0):
            for parameter in (script.model.expert, script.head):
                assert torch.equal(parameter, train_alone(parameter, script.rank, steps, momentum))

    in_sessions(work, NODES)


@pytest.mark.long_except("dsgd", "qg-dsgdm", "gt-hsgd", "sa-srrw")
@pytest.mark.parametrize("name", [name for name in METHODS if name not in REFUSALS | ELSEWHERE])
def test_they_have_the_bits_of_a_rank_that_trains_alone(name: str) -> None:
    settings = choose_settings(name)
    check_own_training(algorithm=settings["algorithm"], topology=settings["topology"])


def test_streaming_leaves_them_their_momentum_and_learning_rate() -> None:
    check_own_training(
        0.9,
        algorithm={"name": "streaming", "outer_momentum": "auto", "schedule": {"pass_steps": 2}},
        topology="complete",
    )


def test_a_node_that_takes_a_neighbors_optimizer_keeps_its_own_state_for_them() -> None:
    def work(session: Session) -> Script:
        script = Script(session, momentum=0.9)
        script.train()
        return script

    giver, taker = in_sessions(work, 2)
    own = taker.optimizer.state[taker.head]["momentum_buffer"].clone()
    given = SharedOptimizer(giver.optimizer.inner, giver.wrapped.model).state_dict()
    SharedOptimizer(taker.optimizer.inner, taker.wrapped.model).load_state_dict(given)
    momenta = [script.optimizer.state[script.model.weight]["momentum_buffer"] for script in (giver, taker)]
    assert torch.equal(*momenta)
    assert torch.equal(taker.optimizer.state[taker.head]["momentum_buffer"], own)


def test_a_state_in_which_ignored_parameters_were_exchanged_gives_its_step() -> None:
    """Releases up to 0.4 did not read the list."""

    def work(session: Session) -> int:
        earlier = Script(session, ignores=False, algorithm="qg-dsgdm")
        earlier.train()
        script = Script(session, algorithm="qg-dsgdm")
        with pytest.warns(Notice, match="local parameters that were averaged"):
            script.wrapped.load_state_dict(earlier.wrapped.state_dict())
        return script.wrapped.replica.round

    assert in_sessions(work, 1) == [STEPS]


def test_an_optimizer_that_evaluates_the_loss_itself_is_refused(session: Session) -> None:
    model = nn.Linear(2, 2)
    with pytest.raises(ConfigError, match="found LBFGS with parameters outside the model"):
        session.wrap(model, torch.optim.LBFGS([*model.parameters(), nn.Parameter(torch.zeros(1))]))
