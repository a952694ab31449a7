"""Buffers stay together as under DDP. If each node kept its own, ranks would give one sample different tokens."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.config.registry import METHODS, class_of
from decentral.integrations.loop.session import Session
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.every_method import NODES, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ELSEWHERE, REFUSALS

pytestmark = IGNORE_NOTICES_OF_METHODS
Buffers = dict[str, Tensor]


class Quantizer(nn.Module):
    """All of its buffers add up the rank's inputs, which are 1 + rank."""

    _ddp_params_and_buffers_to_ignore = ("own",)

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(3, momentum=1.0, affine=False)
        self.layer = nn.Linear(3, 3)
        self.register_buffer("codebook", torch.zeros(3))
        self.register_buffer("usage", torch.tensor(2**60))
        self.register_buffer("own", torch.zeros(3))
        self.register_buffer("cache", torch.zeros(3), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        self.norm(inputs)
        self.codebook = self.codebook + inputs[0]
        self.usage += inputs[0, 0].long()
        self.own += inputs[0]
        self.cache += inputs[0]
        return self.layer(inputs).tanh().sum()


def train(steps: int, **arguments: Any) -> list[tuple[Buffers, Buffers]]:
    """Return each rank's buffers within the average, and after it."""

    def work(session: Session) -> tuple[Buffers, Buffers]:
        model = Quantizer()
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.01), **arguments)
        for _ in optimizer.steps(steps):
            optimizer.zero_grad()
            optimizer.step(lambda: model(torch.full((2, 3), 1.0 + session.world.rank)).backward())
        with session.find_wrapped(model).use_average(20.0):
            averaged = {name: buffer.clone() for name, buffer in model.named_buffers()}
        return averaged, dict(model.named_buffers())

    return in_sessions(work)


def test_each_step_begins_with_the_buffers_of_node_0() -> None:
    for rank, (averaged, own) in enumerate(train(5, algorithm="dsgd")):
        for buffers in (averaged, own):
            assert buffers["codebook"].tolist() == [5] * 3
            assert buffers["usage"] == 2**60 + 5
            assert buffers["own"].tolist() == buffers["cache"].tolist() == [5 * (1 + rank)] * 3
        assert averaged["norm.running_mean"].tolist() == [(1 + NODES) / 2] * 3
        assert own["norm.running_mean"].tolist() == [1 + rank] * 3


def test_local_steps_wait_for_no_buffers() -> None:
    for rank, (averaged, own) in enumerate(train(5, algorithm={"name": "dsgd", "every": 3})):
        assert own["codebook"].tolist() == [3 + 2 * (1 + rank)] * 3
        assert averaged["codebook"].tolist() == [5] * 3
        assert averaged["usage"] == 2**60 + 5


@pytest.mark.filterwarnings("ignore:.*differ in the buffer")
@pytest.mark.parametrize("name", [name for name in METHODS if name not in REFUSALS | ELSEWHERE])
@pytest.mark.long_except("streaming", "async-sgd")
def test_the_averaged_model_has_the_codebook_of_one_node(name: str) -> None:
    averages, owns = zip(*train(6, **build_wrap_arguments(name)), strict=True)
    for key in ("codebook", "usage", "norm.running_mean"):
        assert all(torch.equal(averaged[key], averages[0][key]) for averaged in averages)
    assert any(torch.equal(own["codebook"], averages[0]["codebook"]) for own in owns)
    assert averages[0]["codebook"].any() or not class_of(name).works_on_request  # not the hub's, which is idle


def test_buffers_that_come_go_or_grow_on_one_rank_stay_as_they_are() -> None:
    def work(session: Session) -> None:
        rank = session.world.rank
        model: Any = nn.Linear(3, 1)
        for name, buffer in {"comes": None, "goes": torch.zeros(1), "grows": torch.zeros(1)}.items():
            model.register_buffer(name, buffer)
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.01))
        if rank:
            model.comes = model.grows = torch.ones(2)
            model.goes = None
        model(torch.ones(3) + rank).backward()
        optimizer.step()
        with session.find_wrapped(model).use_average(20.0):
            assert model.grows.tolist() == ([1, 1] if rank else [0])

    in_sessions(work, 2)


@pytest.mark.parametrize(("buffers", "codebook"), [("local", [2, 4, 6]), ("average", [4, 4, 4])])
def test_nodes_keep_or_average_their_buffers_if_asked_to(buffers: str, codebook: list[int]) -> None:
    assert [averaged["codebook"][0] for averaged, _ in train(2, buffers=buffers)] == codebook
