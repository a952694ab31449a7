"""A model that counts as large gives the same bits as in one piece."""

import copy
from itertools import cycle
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.algorithms.updates.quasi_global_momentum import MomentumRule
from decentral.integrations.loop.session import Session
from decentral.interface import weight_sample
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.transport.messaging.exchanges import Exchanges
from tests.integrations.loop.every_method import CASES, Loop, in_sessions
from tests.integrations.loop.features import normalized
from tests.integrations.loop.model.small_pieces import make_small
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

QUICK = {"dsgd": "gloo", "gradient-tracking": "shared-memory"}
WIRES = dict(zip(CASES, cycle(("gloo", "shared-memory", "shared-memory")))) | QUICK
"""The methods take turns on the transports."""


@IGNORE_NOTICES_OF_METHODS
@pytest.mark.long_except(*QUICK)
@pytest.mark.parametrize(("case", "wire"), WIRES.items(), ids=WIRES)
def test_pieces_change_no_bit(case: str, wire: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def work(session: Session) -> tuple[Tensor, Tensor]:
        own = (loop := Loop.start(session, CASES[case])).train(range(7))
        with loop.wrapped.use_average(1.0):
            return own, loop.weights

    whole = in_sessions(work, wire=wire)
    make_small(monkeypatch)
    for (own, mean), (own_before, mean_before) in zip(in_sessions(work, wire=wire), whole, strict=True):
        assert torch.equal(own, own_before)
        torch.testing.assert_close(mean, mean_before, rtol=0, atol=1e-6)  # a ring adds in an order by position


def test_quasi_global_momentum_steps_each_piece_as_it_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    def work(session: Session) -> tuple[list[Any], float]:
        loop = Loop.start(session, {"algorithm": "qg-dsgdm"})
        return loop.train(range(3)).tolist(), loop.wrapped.read_statistics()["neighbor_distance"]

    monkeypatch.setattr(weight_sample, "WHOLE_SIZE", 0)
    monkeypatch.setattr(weight_sample, "SAMPLE_SIZE", 13)
    whole = in_sessions(work)
    make_small(monkeypatch)
    monkeypatch.setattr(MomentumRule, "observe", None)
    assert in_sessions(work) == whole


def test_quasi_global_momentum_reads_each_gradient_where_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = [3, 13, 0, 2, 1, 7]  # pieces have 5 numbers
    decays = [0.0, 0.1, 0.1, 0.3, 0.0, 0.3]
    unused = 3
    lr = 0.1
    gradients = torch.randn(4, 2, sum(sizes), dtype=torch.float64, generator=torch.Generator().manual_seed(0))

    def work(session: Session) -> Tensor:
        model = nn.ParameterList(torch.ones(size, dtype=torch.float64) for size in sizes)
        groups = [{"params": [weight], "weight_decay": decay} for weight, decay in zip(model, decays, strict=True)]
        _, optimizer = session.wrap(model, torch.optim.SGD(groups, lr), algorithm="qg-dsgdm")
        for gradient in gradients[:, session.world.rank]:
            for weight, values in zip(model, gradient.split(sizes), strict=True):
                weight.grad = values.clone()
            model[unused].grad = None
            optimizer.step()
            assert torch.equal(model[1].grad, gradient.split(sizes)[1])
        return torch.cat([*model]).detach()

    x = torch.ones(sum(sizes), dtype=torch.float64)  # of both nodes, whose mean is exact
    momentum = torch.zeros_like(x)
    is_used = (torch.arange(len(sizes)) != unused).repeat_interleave(torch.tensor(sizes))
    decay = torch.tensor(decays, dtype=torch.float64).repeat_interleave(torch.tensor(sizes))
    for gradient in gradients.mean(1):
        decayed = (gradient + decay * x) * is_used
        mixed = x - lr * (decayed + 0.9 * (0.9 * momentum + decayed))
        momentum = 0.9 * momentum + 0.1 * (x - mixed) / lr
        x = mixed
    make_small(monkeypatch)
    monkeypatch.setattr(FlatModel, "write_gradient", None)
    for weights in in_sessions(work, 2):
        torch.testing.assert_close(weights, x, rtol=0, atol=1e-12)


def test_only_few_frames_are_held_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    held, collect = [], Exchanges.collect

    def count(exchanges: Exchanges, *arguments: Any) -> Any:
        held.append((len(exchanges._posted), len(exchanges._received_frames), len(exchanges._sent)))
        return collect(exchanges, *arguments)

    make_small(monkeypatch)
    monkeypatch.setattr(Exchanges, "collect", count)
    in_sessions(lambda session: Loop.start(session, CASES["dsgd"] | {"algorithm": "dsgd"}).train(range(1)), 2, "gloo")
    assert sorted(held) == sorted([(posted, 0, 0) for posted in (3, 3, 3, 2, 1)] * 2)


def test_the_first_model_and_the_merge_go_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    models = [normalized(), normalized()]
    first = copy.deepcopy(models[0].state_dict())
    make_small(monkeypatch)

    def work(session: Session) -> None:
        model = models[session.world.rank]
        session.wrap(model, torch.optim.SGD(model.parameters()), algorithm="streaming", buffers="average")
        torch.testing.assert_close(model.state_dict(), first, rtol=0, atol=0)
        model[0].weight.data[2:] += session.world.rank - 0.5
        session.unwrap(model)
        torch.testing.assert_close(model.state_dict(), first, rtol=0, atol=1e-4)
        assert torch.equal(model[3].weight, first["3.weight"])

    in_sessions(work, 2)


@pytest.mark.parametrize("is_large", [False, True])
def test_of_the_first_model_only_what_differs_is_sent(is_large: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    first, sent, broadcast = normalized(), [], RankDriver.broadcast
    models = [first, copy.deepcopy(first), copy.deepcopy(first)]
    models[2][0].weight.data[-1, -1] += 1
    if is_large:
        make_small(monkeypatch)
    monkeypatch.setattr(RankDriver, "broadcast", lambda own, x, *rest: (sent.append(len(x)), broadcast(own, x, *rest)))

    def work(session: Session) -> None:
        model = models[session.world.rank]
        session.wrap(model, torch.optim.SGD(model.parameters()), buffers="average")

    in_sessions(work, 3)
    torch.testing.assert_close(models[2].state_dict(), first.state_dict(), rtol=0, atol=0)
    assert sum(sent) == 3 * first[0].weight.nbytes
