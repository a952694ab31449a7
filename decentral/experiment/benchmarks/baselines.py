"""The baselines that `bench step` times beside gossip: torch's DDP in several settings, and decent-dp."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from decentral.experiment.loops.ddp import HostedDDP
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.tasks.objective import Objective
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.drivers.rank import RankDriver

Step = Callable[[int], object]
"""Runs one step; the argument is its round."""

StepAndFinish = tuple[Step, Callable[[], None]]
"""The step function of a baseline, and a function that waits for communication that its steps have begun."""


def build_ddp(prepared: PreparedRun, node: int, hook: Any = None, **settings: Any) -> StepAndFinish:
    """Build the step of an ordinary training loop with DistributedDataParallel.

    Args:
        hook: DDP communication hook to register, if any.
        settings: keyword arguments of DistributedDataParallel.
    """
    objective = _build_objective(prepared, node)
    local = prepared.optimizer_factory
    model = DistributedDataParallel(objective.module, **settings)
    if hook is not None:
        model.register_comm_hook(None, hook)
    optimizer = local.constructor(model.parameters(), **local.options)

    def step(_round: int) -> None:
        inputs, targets = objective.batches.next()
        with objective.precision.autocast(inputs.device):
            loss = objective.loss(model(inputs), targets)
        objective.precision.run_backward(loss)
        objective.finish_gradients()
        optimizer.step()
        optimizer.zero_grad()

    return step, do_nothing


def build_ddp_method(
    prepared: PreparedRun, driver: RankDriver, communication: DDPCommunication
) -> tuple[StepAndFinish, str | None]:
    """Build the step of an experiment's method that runs by DDP; return it with the transport of its gradients."""
    (node,) = driver.hosted_nodes
    hosted = HostedDDP(
        prepared.algorithm, driver, prepared.build_peer(node), _build_objective(prepared, node), communication
    )
    hosted.build({node: prepared.task.initial_vector()})
    return (lambda _round: hosted.run_step(), do_nothing), communication.transport


def build_decent_dp(prepared: PreparedRun, node: int, topology: str) -> StepAndFinish:
    """Build the step of a loop with decent-dp, which updates and sends each bucket in a hook, during the next step."""
    local = prepared.optimizer_factory
    build_optimizer = partial(local.constructor, **local.options)
    model, finish = wrap_in_decent_dp(prepared.task.build_module(), build_optimizer, topology)
    batches = prepared.task.build_batches(node)
    loss_of = prepared.task.data.loss

    def step(_round: int) -> None:
        inputs, targets = batches.next()
        loss_of(model(inputs), targets).backward()  # type: ignore[no-untyped-call]

    return step, finish


def wrap_in_decent_dp(
    module: nn.Module, build_optimizer: Callable[[list[Tensor]], Optimizer], topology: str, **settings: Any
) -> tuple[nn.Module, Callable[[], None]]:
    """Return the module within decent-dp, and a function that waits for communication that its steps have begun.

    Args:
        build_optimizer: called with the parameters of each bucket.
        settings: keyword arguments of DecentralizedDataParallel.
    """
    from decent_dp.ddp import DecentralizedDataParallel
    from loguru import logger

    def build_for_bucket(named: Iterable[tuple[str, Tensor]]) -> Optimizer:
        return build_optimizer([tensor for _, tensor in named])

    logger.disable("decent_dp")
    model = DecentralizedDataParallel(module, build_for_bucket, topology=topology, _local_world_size=1, **settings)

    def finish() -> None:
        for pending in model._comm_ops:
            if pending is not None:
                with suppress(RuntimeError):  # already waited for
                    pending.wait()

    return model, finish


def _build_objective(prepared: PreparedRun, node: int) -> Objective:
    return replace(prepared.task, batch_policy=None).build_objective(node)


def do_nothing() -> None:
    """Do nothing; this is the `finish` function of a subject whose communication ends within each step."""


PLAIN_DDP = "ddp as torch has it"
BASELINES: dict[str, Callable[[PreparedRun, int], StepAndFinish]] = {
    PLAIN_DDP: build_ddp,
    "ddp bucket view": partial(build_ddp, gradient_as_bucket_view=True),
    "ddp static graph": partial(build_ddp, gradient_as_bucket_view=True, static_graph=True),
    "ddp fp16": partial(build_ddp, hook=fp16_compress_hook),
    "decent-dp ring": partial(build_decent_dp, topology="ring"),
    "decent-dp one-peer exponential": partial(build_decent_dp, topology="one-peer-exp"),
}
