"""Mistakes that training would hide: each is refused or told in one line, and ordinary loops hear nothing."""

import sys
import warnings
from collections.abc import Callable
from threading import Event
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from decentral.errors import ConfigError, LostNeighborError
from decentral.integrations.loop.session import Session
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.every_method import WIRE
from tests.integrations.loop.features import batches, mlp, sgd
from tests.integrations.loop.small_training import drawn, trained

Loop = Callable[[World, Session, nn.Module, Optimizer], Any]


def told_on_ranks(
    loop: Loop,
    made: Callable[[nn.Module, int], Optimizer] = lambda model, _: sgd(model),
    timeout_s: float = 20.0,
    wire: str = WIRE,
    **arguments: Any,
) -> list[str]:
    """Whatever two ranks that run `loop` are warned about; arguments of `wrap` may be functions of the rank."""
    models = [drawn("ordinary", 0) for _ in range(2)]

    def work(world: World) -> None:
        session, model = Session(world), models[world.rank]
        own = {name: value(world.rank) if callable(value) else value for name, value in arguments.items()}
        try:
            loop(world, session, *session.wrap(model, made(model, world.rank), **own))
        finally:
            session.close()

    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        on_ranks(2, work, timeout_s, wire)
    return [str(one.message) for one in told if issubclass(one.category, UserWarning)]


def on_own_samples(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
    trained(model, optimizer, seed=world.rank)
    with session.find_wrapped(model).use_average(1.0):
        pass


def test_an_ordinary_loop_hears_nothing() -> None:
    assert told_on_ranks(on_own_samples) == []
    assert (
        told_on_ranks(on_own_samples, algorithm={"name": "fedavg", "every": 2}, samples=lambda rank: 100 + rank) == []
    )


def test_nodes_with_the_same_samples() -> None:
    def loop(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
        trained(model, optimizer, seed=0)

    (told,) = told_on_ranks(loop)
    assert told.startswith("nodes 0 and 1 computed the same first gradient")


def test_gradients_that_are_zeroed_before_the_step() -> None:
    def loop(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
        for inputs, _ in batches(seed=world.rank):
            model(inputs).mean().backward()
            optimizer.zero_grad()
            optimizer.step()

    assert {text[:46] for text in told_on_ranks(loop)} == {"the first optimizer.step() found no gradient; "}


def test_other_hyperparameters_on_one_node() -> None:
    def made(model: nn.Module, rank: int) -> Optimizer:
        return SGD([{"params": model.parameters(), "momentum": 0.9 - 0.1 * rank}], lr=0.01)

    (told,) = told_on_ranks(on_own_samples, made)
    assert told.startswith("node 1 has an optimizer with momentum=0.8, where node 0 has 0.9")


def test_schedules_and_steps_that_part() -> None:
    def loop(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9 - world.rank / 10)
        for number, (inputs, _) in enumerate(batches(seed=world.rank)):
            if world.rank == 1 and number == 5:
                break
            model(inputs).mean().backward()
            optimizer.step()
            scheduler.step()
        on_own = session.find_wrapped(model)
        with on_own.use_average(1.0):
            pass

    told = told_on_ranks(loop, algorithm={"name": "dsgd", "every": 5})
    assert any(text.startswith("node 1 is at step 5, node 0 at 6; take the same number") for text in told)
    assert any(text.startswith("node 1 is at learning rate") for text in told)


def test_parameters_that_are_in_no_optimizer() -> None:
    (told,) = told_on_ranks(on_own_samples, lambda model, _: SGD(model[0].parameters(), lr=0.1))  # type: ignore[index]
    assert told.startswith("nodes do not exchange 2 of the model's parameters, ")
    assert told.endswith("not in its optimizer: 2.weight, 2.bias")


def in_steps(world: World, session: Session, model: nn.Module, optimizer: Any) -> None:
    for _ in optimizer.steps(2):
        model(next(batches(seed=world.rank))[0]).mean().backward()
        optimizer.step()


def with_unseen_passes(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
    trained(model.eval(), optimizer, seed=world.rank)


@pytest.mark.parametrize("loop", [in_steps, with_unseen_passes])
def test_the_script_is_checked_also_if_no_forward_pass_begins_a_round(loop: Loop) -> None:
    """Checks in the forward hook alone would miss a loop of `optimizer.steps` and a compiled model."""

    def mark_as_opacus_does(world: World, session: Session, model: Any, optimizer: Optimizer) -> None:
        model[0].weight.summed_grad = None
        with pytest.raises(ConfigError, match="found an Opacus optimizer"):
            loop(world, session, model, optimizer)

    (told,) = told_on_ranks(loop, lambda model, _: SGD(model[0].parameters(), lr=0.1))  # type: ignore[index]
    assert told.endswith("not in its optimizer: 2.weight, 2.bias")
    told_on_ranks(mark_as_opacus_does, algorithm="allreduce")


def test_a_layer_that_is_added_in_training(monkeypatch: pytest.MonkeyPatch) -> None:
    def loop(world: World, session: Session, model: Any, optimizer: Optimizer) -> None:
        in_steps(world, session, model, optimizer)
        model.append(nn.PReLU())
        in_steps(world, session, model, optimizer)
        in_steps(world, session, model, optimizer)
        with pytest.raises(ConfigError, match=r"another optimizer, SGD, .*: 3.weight; wrap that optimizer too"):
            SGD(model[3].parameters()).step()

    monkeypatch.setattr("decentral.integrations.loop.watch.lone_parameters.LOOK_STEPS", 4)
    (told,) = set(told_on_ranks(loop))
    assert told.startswith("nodes do not exchange 1")
    assert told.endswith("3.weight")


def test_a_head_that_is_marked_as_each_nodes_own_may_have_its_own_optimizer() -> None:
    def mark(model: Any, _: int) -> Optimizer:
        model._ddp_params_and_buffers_to_ignore = ["2.weight", "2.bias"]
        return SGD(model[0].parameters(), lr=0.1)

    def loop(world: World, session: Session, model: Any, optimizer: Optimizer) -> None:
        in_steps(world, session, model, optimizer)
        SGD(model[2].parameters()).step()

    assert told_on_ranks(loop, mark) == []


@pytest.mark.filterwarnings("ignore:the model was run in training")
@pytest.mark.parametrize("set_to_none", [False, True])
def test_a_loop_that_never_steps_is_refused_early(set_to_none: bool) -> None:
    """Otherwise each node would train alone to the end."""

    def loop(world: World, session: Session, model: Any, optimizer: Optimizer) -> None:
        def backpropagate(count: int, *, clears: bool) -> None:
            for _ in range(count):
                if clears:
                    model.zero_grad(set_to_none)
                model(inputs).mean().backward()

        inputs = next(batches(seed=world.rank))[0]
        backpropagate(40, clears=False)
        model.eval()
        backpropagate(40, clears=True)
        model.train()
        with pytest.raises(ConfigError, match=r"found 16 gradients that were cleared without optimizer.step\(\)"):
            backpropagate(17, clears=True)

    told_on_ranks(loop)


@pytest.mark.parametrize("is_seen", [False, True])
def test_a_loop_that_steps_by_hand_and_then_averages(is_seen: bool) -> None:
    def loop(world: World, session: Session, model: Any, optimizer: Optimizer) -> None:
        model.train(is_seen)(next(batches())[0]).mean().backward()
        model[0].bias.data -= model[0].bias.grad
        session.unwrap(model)

    (told,) = told_on_ranks(loop)
    assert "step() of the optimizer that decentral.wrap returned was never called" in told


def test_a_trained_model_that_node_0s_replaces() -> None:
    """As when each rank loads its own checkpoint before it wraps."""

    def made(model: nn.Module, rank: int) -> Optimizer:
        optimizer = sgd(model)
        trained(model, optimizer, seed=rank)
        return optimizer

    (told,) = told_on_ranks(on_own_samples, made)
    assert told.startswith("node 1 had already trained its model, but starts from node 0's")
    assert told_on_ranks(on_own_samples, made, synchronize=False) == []


@pytest.mark.parametrize(
    ("algorithm", "is_whole", "expected"),
    [("gradient-tracking", False, 2), ("gradient-tracking", True, 0), ("dsgd", False, 0), ("allreduce", False, 0)],
)
def test_a_resumed_optimizer_without_the_algorithms_state(algorithm: str, is_whole: bool, expected: int) -> None:
    def loop(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
        if is_whole:
            session.find_wrapped(optimizer).load_state_dict(session.find_wrapped(optimizer).state_dict())
        optimizer.load_state_dict(sgd(model).state_dict())
        trained(model, optimizer, seed=world.rank)

    told = told_on_ranks(loop, algorithm=algorithm)
    assert [text.startswith("the optimizer's state was loaded") for text in told] == [True] * expected


def test_nodes_that_exchange_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(sys, "last_value", raising=False)  # of another test that failed

    def updated_by_hand(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
        model(next(batches())[0]).mean().backward()
        for parameter in model.parameters():
            assert parameter.grad is not None
            parameter.data.sub_(0.1 * parameter.grad)

    assert told_on_ranks(updated_by_hand)[0].startswith("the model was run in training, but step() of the optimizer")
    (told,) = told_on_ranks(
        lambda world, session, model, optimizer: trained(model, optimizer, world.rank),
        algorithm={"name": "dsgd", "every": 10},
    )
    assert told.startswith("nodes exchanged nothing in 6 steps of DSGD(")


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ({"synchronize": lambda rank: rank == 0}, "synchronize=False, where node 0 has True"),
        ({"samples": lambda rank: 5 if rank == 0 else None}, "samples=None, where node 0 has a number"),
    ],
    ids=["synchronize", "samples"],
)
def test_arguments_that_differ(arguments: dict[str, Any], told: str) -> None:
    has_first_ended = Event()

    def work(world: World) -> str:
        if world.rank == 1:  # so that node 0's arguments are there, however short the timeout is
            assert has_first_ended.wait(60)
        session, model = Session(world), mlp()
        try:
            session.wrap(model, sgd(model), **{name: value(world.rank) for name, value in arguments.items()})
        except (ConfigError, LostNeighborError) as error:
            return str(error)
        finally:
            session.close()
            has_first_ended.set()
        return ""

    _, refused = on_ranks(2, work, timeout_s=0.1)
    assert refused == f"node 1 calls decentral.wrap with {told}; every rank must pass the same value"


@pytest.mark.parametrize(
    ("algorithm", "expected"), [({"name": "fedavg", "every": 1}, 0.9), ("dsgd", 0.5), ("allreduce", 0.5)]
)
def test_fedavg_weighs_models_by_their_samples(algorithm: Any, expected: float) -> None:
    """Node 0 steps from 0 to 1, node 1 stays at 0."""
    ends = {}

    def loop(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.zero_()
        for parameter in model.parameters():
            (-(1 - world.rank) * parameter).sum().backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        ends[world.rank] = nn.utils.parameters_to_vector(model.parameters()).detach()

    told = told_on_ranks(
        loop,
        lambda model, _: SGD(model.parameters(), lr=1.0),
        algorithm=algorithm,
        samples=lambda rank: [900, 100][rank],
    )
    for end in ends.values():
        torch.testing.assert_close(end, torch.full_like(end, expected))
    heard = [text for text in told if "no gradient" not in text]  # node 1 has none
    assert [text[:52] for text in heard] == ["nodes hold different numbers of training samples but"] * (expected == 0.5)


@pytest.mark.parametrize("samples", [0, -1, 2.5, "9"])
def test_numbers_of_samples_that_are_none(samples: Any, session: Session) -> None:
    model = mlp()
    with pytest.raises(ConfigError, match=f"found samples={samples!r}; required: how many training samples"):
        session.wrap(model, sgd(model), samples=samples)


@pytest.mark.long
def test_an_average_that_one_node_alone_asks_for() -> None:
    """Its model must not be added to the others' gradients."""

    def loop(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
        trained(model, optimizer, seed=world.rank)
        if world.rank == 0:
            with (
                pytest.raises(
                    LostNeighborError, match=r"evaluate_averaged after 6 steps, .* every rank must also make this call"
                ),
                session.find_wrapped(model).use_average(0.0),
            ):
                pass
            return
        with pytest.raises(LostNeighborError, match="node 0 finished after 6 steps"):
            trained(model, optimizer, seed=world.rank)

    told_on_ranks(loop, timeout_s=3.0, wire="gloo", algorithm="allreduce")


class Heavier(Algorithm):
    """Node 1's model is all of the average."""

    def weighted_model(self, state: State, peer: Peer) -> tuple[Tensor, float]:
        return state.x * peer.node, float(peer.node)

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        return loss


def test_the_average_is_the_algorithms() -> None:
    def loop(world: World, session: Session, model: nn.Module, optimizer: Optimizer) -> None:
        trained(model, optimizer, seed=world.rank)
        own[world.rank] = nn.utils.parameters_to_vector(model.parameters()).detach()
        with session.find_wrapped(model).use_average(1.0):
            lent[world.rank] = nn.utils.parameters_to_vector(model.parameters()).detach()

    own: dict[int, Tensor] = {}
    lent: dict[int, Tensor] = {}
    told_on_ranks(loop, algorithm={"name": Heavier})
    assert not torch.equal(own[0], own[1])
    assert torch.equal(lent[0], own[1])
    assert torch.equal(lent[1], own[1])
