"""What cannot work is refused in one line that says what to do, and never trains in silence."""

import copy
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.optim import SGD, Optimizer

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.features import FEATURES, batches, lbfgs, mlp, ordinary, sgd
from tests.integrations.loop.methods import Drifting


def two_rates(model: nn.Module) -> Optimizer:
    weight, *others = model.parameters()
    return SGD([{"params": [weight], "lr": 0.1}, {"params": others, "lr": 0.01}])


UNFIT: dict[str, tuple[Callable[[], tuple[nn.Module, Optimizer]], str]] = {
    "another model's optimizer": (
        lambda: (mlp(), sgd(mlp())),
        "all 4 parameters of the optimizer are outside the model or ignored by DDP, so ranks would average nothing",
    ),
    "all frozen": (
        lambda: (model := mlp().requires_grad_(False), sgd(model)),
        "holds no parameter with requires_grad; there is nothing to train",
    ),
    "complex": (
        lambda: (model := nn.Linear(2, 2, dtype=torch.complex64), sgd(model)),
        "weight is torch.complex64; a real floating-point dtype is required",
    ),
    "lazy": (
        lambda: (model := nn.LazyLinear(2), sgd(model)),
        "parameter weight has no shape yet; run the model once",
    ),
    "elsewhere": (
        lambda: (model := nn.Linear(2, 2, device="meta"), sgd(model)),
        "found parameters on the meta device, which stores no data; materialize the model with",
    ),
    "on two devices": (
        lambda: (model := nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, device="meta")), sgd(model)),
        r"found trained parameters on cpu \(2\), meta \(2\); one device is required: move the whole model to it",
    ),
}


@pytest.mark.parametrize(("made", "told"), UNFIT.values(), ids=UNFIT)
def test_models_and_optimizers_that_do_not_fit(
    made: Callable[[], tuple[nn.Module, Optimizer]], told: str, session: Session
) -> None:
    with pytest.raises(ConfigError, match=told):
        session.wrap(*made())


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ({"algorithm": {"name": "dp-sgd", "epsilon": 3}}, "DPSGD needs access to the samples, but a training loop"),
        ({"algorithm": "scaffold"}, "algorithm: Scaffold needs a server"),
        ({"algorithm": "dsdg"}, "algorithm.name: unknown name 'dsdg'; did you mean 'dsgd'?"),
        ({"algorithm": {"name": "dsgd", "evry": 2}}, "algorithm.evry: unknown key; did you mean 'every'?"),
        ({"algorithm": {"name": "dsgd", "every": 0}}, "algorithm.every: found 0; required: an integer, at least 1"),
        ({"algorithm": {"name": Drifting, "decoy": 2}}, "algorithm.decoy: unknown key; did you mean 'decay'?"),
        ({"algorithm": {"name": Drifting, "decay": "x"}}, "algorithm.decay: "),
        ({"algorithm": nn.Linear}, "algorithm: Linear is <class"),
        ({"algorithm": {"name": "ddp", "evry": 2}}, "algorithm.evry: unknown key; did you mean 'every'?"),
        ({"algorithm": "ddp", "synchronize": False}, "found synchronize=False; under ddp all nodes have one model"),
        ({"algorithm": "none", "compression": "bf16"}, "found compression for algorithm 'none', which has no options"),
        ({"algorithm": "nowhere:Method"}, "algorithm: no module 'nowhere'"),
        ({"topology": "rink"}, "did you mean 'ring'?"),
        ({"topology": "./no.py"}, "no file ./no.py"),
        ({"topology": nx.path_graph(3)}, "the given graph"),
        ({"topology": {"name": nx.path_graph(1), "hub": 2}}, "found the option 'hub'; a graph object takes only"),
        ({"topology": {"name": "ring", "weights": "heavy"}}, "topology.weights: unknown value 'heavy'"),
        ({"compression": "top_k"}, "algorithm.compression.name: unknown name 'top_k'; did you mean 'top-k'?"),
        (
            {"compression": "top-k"},
            "algorithm.compression: `compression: top-k` needs error feedback, but DSGD has none",
        ),
        ({"algorithm": "exact-diffusion", "compression": "bf16"}, "algorithm.compression: unknown key"),
        ({"algorithm": "diana", "compression": "sign"}, "algorithm.compression: found sign of"),
        ({"buffers": "sum"}, "found buffers 'sum'; required: 'auto', 'local' or 'average'"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",  # a class's text has its address
)
def test_arguments(arguments: dict[str, Any], told: str, session: Session) -> None:
    model = mlp()
    with pytest.raises(ConfigError) as refused:
        session.wrap(model, sgd(model), **arguments)
    assert told in str(refused.value)


def test_an_optimizer_that_a_method_would_ignore(session: Session) -> None:
    model = mlp()
    with pytest.raises(ConfigError, match=r"optimizer: found momentum=0.9; DecentLaM takes the local step"):
        session.wrap(model, SGD(model.parameters(), lr=0.1, momentum=0.9), algorithm="decentlam")
    with pytest.raises(ConfigError, match="optimizer: found AdamW; GlobalUpdateTracking takes"):
        session.wrap(model, torch.optim.AdamW(model.parameters()), algorithm="gut")


def test_several_rates_that_a_scheduler_sets_later(session: Session) -> None:
    model = mlp()
    groups = [{"params": [parameter]} for parameter in model.parameters()]
    model, optimizer = session.wrap(model, SGD(groups, lr=0.1), algorithm="qg-dsgdm")
    optimizer.param_groups[0]["lr"] = 0.2
    inputs, targets = next(batches())
    mse_loss(model(inputs), targets).backward()
    with pytest.raises(ConfigError, match=r"groups have learning rates 0.1, 0.2; this algorithm needs one"):
        optimizer.step()


def test_twice(session: Session) -> None:
    model = mlp()
    _, optimizer = session.wrap(model, sgd(model))
    for again in (nn.Sequential(model), model[0]):  # type: ignore[index]
        with pytest.raises(ConfigError, match="a submodule or a parent module of this model is wrapped already"):
            session.wrap(again, sgd(again))
    other = mlp()
    with pytest.raises(ConfigError, match="this optimizer is wrapped already"):
        session.wrap(other, optimizer)


def unfrozen(model: Any, optimizer: Any) -> None:
    model[0].bias.requires_grad_(True)


def added(model: Any, optimizer: Any) -> None:
    model.append(nn.Linear(1, 1))
    optimizer.inner.add_param_group({"params": list(model[3].parameters())})


def converted(model: Any, optimizer: Any) -> None:
    model.double()


def assigned(model: Any, optimizer: Any) -> None:
    model.load_state_dict(FEATURES["ordinary"].start()[0].state_dict(), assign=True)


@pytest.mark.parametrize(
    ("change", "told"),
    [
        (unfrozen, "0.bias was added to the optimizer or unfrozen after decentral.wrap"),
        (added, "3.weight was added to the optimizer or unfrozen after decentral.wrap"),
        (converted, "parameter 0.weight has changed its dtype, device or shape since decentral.wrap"),
        (assigned, "parameter 0.weight was replaced after decentral.wrap"),
    ],
)
def test_changes_after_wrapping(change: Callable[[Any, Any], None], told: str, session: Session) -> None:
    """Any of these would leave a parameter out of the vector: trained or not, it would never be exchanged."""
    model = mlp()
    model[0].bias.requires_grad_(False)  # type: ignore[index]
    model, optimizer = session.wrap(model, sgd(model))
    ordinary(model, optimizer)
    change(model, optimizer)
    with pytest.raises(ConfigError, match=told):
        model(next(batches())[0])


def test_a_layer_that_is_replaced_after_wrapping(session: Session) -> None:
    """The old layer would still be exchanged, and the new one trained by no one. One built around the old may stay."""
    model = mlp()
    _, optimizer = session.wrap(model, sgd(model))
    model[0] = nn.Sequential(model[0], nn.Identity())  # type: ignore[index, operator]
    ordinary(model, optimizer)
    model[2] = nn.Linear(7, 1)  # type: ignore[index, operator]
    with pytest.raises(ConfigError, match=r"parameter 2.weight was removed from the model"):
        ordinary(model, optimizer)


def test_a_group_added_after_wrapping(session: Session) -> None:
    model = mlp()
    _, optimizer = session.wrap(model, sgd(model))
    with pytest.raises(ConfigError, match=r"call decentral.unwrap\(model\) before"):
        optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(1))]})


def test_an_optimizer_that_evaluates_the_loss_itself(session: Session) -> None:
    model = mlp()
    model, optimizer = session.wrap(model, lbfgs(model))
    with pytest.raises(ConfigError, match=r"LBFGS evaluates the loss itself; use optimizer.step\(closure\)"):
        ordinary(model, optimizer)
    other = mlp()
    with pytest.raises(
        ConfigError, match="evaluates this node's loss itself, but AllReduceSGD steps with a gradient other than"
    ):
        session.wrap(other, lbfgs(other), algorithm="allreduce")


CTA = {"name": "dsgd", "order": "combine-then-adapt"}


def test_a_gradient_at_the_wrong_point(session: Session) -> None:
    """A method that takes its gradient elsewhere than where the model was would use another's in silence."""
    model = mlp()
    model, optimizer = session.wrap(model, sgd(model), algorithm=Drifting)
    inputs, targets = next(batches())
    model.eval()
    mse_loss(model(inputs), targets).backward()
    with pytest.raises(
        ConfigError, match="Drifting changes the model before it takes the gradient, but no forward pass"
    ):
        optimizer.step()


def test_the_way_out_is_to_say_where_a_round_begins(session: Session) -> None:
    plain = FEATURES["ordinary"].start()
    wrapped = session.wrap(*FEATURES["ordinary"].start(), algorithm=CTA)
    for model, optimizer in (plain, wrapped):
        model.eval()
        for inputs, targets in batches():
            if optimizer is wrapped[1]:
                wrapped[1].begin_round()
            mse_loss(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
    assert all(map(torch.equal, plain[0].parameters(), wrapped[0].parameters()))


def test_saving_within_a_round(session: Session) -> None:
    model = mlp()
    model, optimizer = session.wrap(model, sgd(model), algorithm=CTA)
    model(next(batches())[0])
    with pytest.raises(ConfigError, match=r"cannot be saved within a round.*right after .* optimizer.step\(\)"):
        session.find_wrapped(optimizer).state_dict()


def test_checkpoints_of_others(session: Session) -> None:
    model, other = mlp(), mlp()
    _, first = session.wrap(model, sgd(model))
    _, second = session.wrap(other, sgd(other), algorithm=CTA)
    saved = session.find_wrapped(first).state_dict()
    with pytest.raises(ConfigError, match=r"`algorithm.order` is .adapt-then-combine.; required: .combine-then-adapt"):
        session.find_wrapped(second).load_state_dict(saved)
    with pytest.raises(ConfigError, match="found a checkpoint with node 3; required: 0"):
        session.find_wrapped(first).load_state_dict({**saved, "node": 3})
    with pytest.raises(ConfigError, match=r"is not one that decentral.wrap returned"):
        session.find_wrapped(SGD(mlp().parameters(), 0.1))


@dataclass(slots=True)
class Holding(State):
    graph: Any


@dataclass(frozen=True, kw_only=True)
class Unsavable(Algorithm):
    def init(self, x: Tensor, peer: Peer) -> Holding:
        return Holding(x, self.local.bind(x, peer.layout), nx.path_graph(2))

    async def step(self, state: Holding, peer: Peer) -> Tensor:  # type: ignore[override]
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        return loss


@dataclass(frozen=True, kw_only=True)
class Replacing(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.x = state.x - gradient
        return loss


def test_what_an_algorithm_must_not_do(session: Session) -> None:
    model = mlp()
    with pytest.warns(UserWarning, match="Unsavable: a checkpoint cannot hold"):
        _, optimizer = session.wrap(model, sgd(model), algorithm=Unsavable)
    with pytest.raises(ConfigError, match=r"cannot hold state\.graph, of type Graph"):
        session.find_wrapped(optimizer).state_dict()
    model = mlp()
    with pytest.raises(ConfigError, match=r"Replacing gives state\.x a new tensor.*change state\.x in place"):
        session.wrap(model, sgd(model), algorithm=Replacing)


def test_after_the_end(session: Session, tmp_path: Path) -> None:
    """The model stays what it was and can be trained on by itself, or wrapped again."""
    model = mlp()
    model, optimizer = session.wrap(model, sgd(model))
    ordinary(model, optimizer)
    session.close()
    inputs, targets = next(batches())
    mse_loss(model(inputs), targets).backward()
    with pytest.raises(ConfigError, match=r"no further step can be taken: decentral.shutdown\(\) was called"):
        optimizer.step()
    ordinary(model, optimizer.inner)
    ordinary(*session.wrap(model, optimizer.inner))


def test_a_wrapped_optimizer_cannot_be_copied(session: Session) -> None:
    model = mlp()
    _, optimizer = session.wrap(model, sgd(model))
    with pytest.raises(TypeError, match="holds connections and cannot be copied"):
        copy.deepcopy(optimizer)


@pytest.mark.filterwarnings("ignore:.* D2 needs all above")
@pytest.mark.parametrize(
    ("algorithm", "optimizer", "told"),
    [
        (
            "lead",
            two_rates,
            r"the optimizer's groups have learning rates 0.01, 0.1; LEAD needs one learning rate for all",
        ),
        (
            "gradient-tracking",
            lbfgs,
            "evaluates this node's loss itself, but GradientTracking steps with a gradient other than",
        ),
        ("d2", two_rates, None),
        ("d2", lbfgs, None),
    ],
)
def test_an_optimizer_that_the_method_cannot_use_is_refused_at_once(
    algorithm: str, optimizer: Callable[[nn.Module], Optimizer], told: str | None
) -> None:
    """The refusal does not wait until a step has been trained."""

    def wrap(world: World) -> str:
        session, model = Session(world), mlp()
        try:
            session.wrap(model, optimizer(model), algorithm=algorithm)
        except ConfigError as error:
            return str(error)
        finally:
            session.close()
        return ""

    for found in on_ranks(4, wrap):
        assert re.search(told, found) if told else not found


def test_an_instance_in_place_of_a_method(session: Session) -> None:
    model = mlp()
    with pytest.raises(ConfigError, match="algorithm: found an instance of Drifting; give the class, Drifting, or a"):
        session.wrap(model, sgd(model), algorithm=Drifting(local=None))  # type: ignore[arg-type]


def test_a_model_and_an_optimizer_in_the_wrong_order(session: Session) -> None:
    model = mlp()
    with pytest.raises(ConfigError, match=r"found decentral.wrap\(SGD, Sequential, ...\); required: a torch.nn.Module"):
        session.wrap(sgd(model), model)  # type: ignore[arg-type]
