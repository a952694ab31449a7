"""Loops in which nodes would train alone, or average by other means, without a word: each is refused at its start."""

from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Adam, Optimizer
from torch.optim.optimizer import _global_optimizer_pre_hooks

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from tests.integrations.loop.features import FEATURES, batches, closure, mlp, ordinary, scaler, sgd


def stepped(model: nn.Module, inner: Optimizer) -> Optimizer:
    return inner


def made_anew(model: nn.Module, inner: Optimizer) -> Optimizer:
    return Adam(model.parameters())


def made_over_a_part(model: nn.Module, inner: Optimizer) -> Optimizer:
    return SGD(model[2].parameters(), lr=0.1)  # type: ignore[index]


@pytest.mark.parametrize("loop", [ordinary, closure, scaler])
@pytest.mark.parametrize(
    ("taken", "told"),
    [
        (stepped, "found a step of the SGD that was given to decentral.wrap.*; step the optimizer that it returned"),
        (made_anew, "found a step of another optimizer, Adam, over 4 parameters of a wrapped model"),
        (made_over_a_part, "found a step of another optimizer, SGD, over 2 parameters of a wrapped model"),
    ],
)
def test_an_optimizer_that_wrap_did_not_return(
    taken: Callable[[nn.Module, Optimizer], Optimizer],
    told: str,
    loop: Callable[[nn.Module, Optimizer], None],
    session: Session,
) -> None:
    """Without the refusal, the ranks would never talk, and the job would end with exit code 0."""
    model = mlp()
    start = [parameter.clone() for parameter in model.parameters()]
    model, optimizer = session.wrap(model, sgd(model))
    with pytest.raises(ConfigError, match=told):
        loop(model, taken(model, optimizer.inner))
    assert all(map(torch.equal, model.parameters(), start))


def test_optimizers_of_other_models_go_on(session: Session) -> None:
    wrapped, optimizer = session.wrap(*FEATURES["ordinary"].start())
    second = session.wrap(*FEATURES["adamw"].start())
    ordinary(*FEATURES["ordinary"].start())
    ordinary(*second)
    ordinary(wrapped, optimizer)


class Around(Optimizer):
    """As Lookahead and its like are built."""

    def __init__(self, optimizer: Optimizer) -> None:
        super().__init__(optimizer.param_groups, {})
        self.optimizer = optimizer

    def step(self, closure: Callable[[], float] | None = None) -> None:  # type: ignore[override]
        self.optimizer.step()


def test_optimizers_around_either_go_on(session: Session) -> None:
    """Around the one that is returned, and around the one that is given: the algorithm takes part in both."""
    plain, theirs = FEATURES["ordinary"].start()
    ordinary(plain, theirs)
    for outside, inside in ((True, False), (False, True), (True, True)):
        model, inner = FEATURES["ordinary"].start()
        model, optimizer = session.wrap(model, Around(inner) if inside else inner)
        ordinary(model, Around(Around(optimizer)) if outside else optimizer)
        assert all(map(torch.equal, model.parameters(), plain.parameters()))
        assert session.find_wrapped(optimizer).replica.round == 6


@pytest.mark.usefixtures("no_other_model")
def test_no_hook_is_left_at_the_end(session: Session) -> None:
    before = dict(_global_optimizer_pre_hooks)
    session.wrap(*FEATURES["ordinary"].start())
    session.wrap(*FEATURES["ordinary"].start())
    assert len(_global_optimizer_pre_hooks) == len(before) + 1
    session.close()
    assert dict(_global_optimizer_pre_hooks) == before


def averaged(model: nn.Module) -> tuple[nn.Module, Optimizer]:
    parallel = DistributedDataParallel(model)
    return parallel, sgd(parallel)


def averaged_in_part(model: nn.Module) -> tuple[nn.Module, Optimizer]:
    return nn.Sequential(DistributedDataParallel(model), nn.Linear(1, 1)), sgd(model)


def sharded(model: nn.Module) -> tuple[nn.Module, Optimizer]:
    fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (1,)))
    return model, sgd(model)


def with_a_divided_optimizer(model: nn.Module) -> tuple[nn.Module, Optimizer]:
    return model, ZeroRedundancyOptimizer(model.parameters(), optimizer_class=SGD, lr=0.1)


@pytest.mark.usefixtures("_default_group")
@pytest.mark.parametrize(
    ("made", "told"),
    [
        (averaged, "found DistributedDataParallel, which averages"),
        (averaged_in_part, "found DistributedDataParallel, which averages"),
        (sharded, "found FSDPModule, which shards the model .* ranks_per_node=8"),
        (with_a_divided_optimizer, "found ZeroRedundancyOptimizer, which averages or shards"),
    ],
)
def test_data_parallelism_before_wrapping(
    made: Callable[[nn.Module], tuple[nn.Module, Optimizer]], told: str, session: Session
) -> None:
    with pytest.raises(ConfigError, match=told):
        session.wrap(*made(mlp()))


@pytest.mark.usefixtures("_default_group")
@pytest.mark.parametrize("whole", [True, False])
@pytest.mark.parametrize("before", [True, False])
def test_data_parallelism_around_a_wrapped_model(before: bool, whole: bool, session: Session) -> None:
    model = mlp()
    if before and whole:
        parallel: nn.Module = DistributedDataParallel(model)
    session.wrap(model, sgd(model))
    if not before and whole:
        parallel = DistributedDataParallel(model)
    if not whole:
        parallel = nn.Sequential(model[:2], DistributedDataParallel(model[2]))  # type: ignore[index]
    with pytest.raises(ConfigError, match="found DistributedDataParallel around a model"):
        parallel(next(batches())[0])


@pytest.mark.usefixtures("_default_group")
def test_compiled_data_parallelism_around_a_wrapped_model(session: Session) -> None:
    model, _ = session.wrap(*FEATURES["ordinary"].start())
    compiled = DistributedDataParallel(torch.compile(model, backend="eager"))
    with pytest.raises(ConfigError, match="found DistributedDataParallel around a model"):
        compiled(next(batches())[0])
    torch.compiler.reset()  # or later tests would inherit the broken graph


def test_training_within_evaluate_averaged(session: Session) -> None:
    """A forward pass in training mode must not put the node's own model in the place of the average."""
    model, optimizer = session.wrap(*FEATURES["ordinary"].start())
    inputs, targets = next(batches())
    with session.find_wrapped(model).use_average(1.0):
        lent = [parameter.data_ptr() for parameter in model.parameters()]
        mse_loss(model(inputs), targets).backward()
        assert [parameter.data_ptr() for parameter in model.parameters()] == lent
        with pytest.raises(ConfigError, match="found a training step within"):
            optimizer.step()
    optimizer.zero_grad()
    ordinary(model, optimizer)
