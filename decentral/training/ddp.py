"""The DDP baseline: torch's DistributedDataParallel in an ordinary PyTorch loop, with none of our code in its step."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from time import perf_counter

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.data.minibatches import Minibatches
from decentral.errors import ConfigError, LostNeighborError
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.launch.world import World
from decentral.nn.sparse_training import SparseTraining
from decentral.training.ddp_batches import DDPBatches
from decentral.training.ddp_communication import DDPCommunication
from decentral.training.ddp_shared_memory import GradientAverager
from decentral.training.loop import EvaluateFunction, PendingLosses, TrainingSchedule
from decentral.training.objective import flat_parameters
from decentral.training.precision import FULL_PRECISION, Precision
from decentral.training.regularizers import PenaltyFunction
from decentral.training.stragglers import Straggler
from decentral.training.task import Task
from decentral.transport.devices import synchronize
from decentral.transport.gloo import describe_connection_error
from decentral.transport.links import BrokenLinkError

LossFunction = Callable[[Tensor, Tensor], Tensor]
"""Computes the mean loss `()` from outputs `(b, outputs)` and targets `(b, ...)`."""

_UNUSED_PARAMETERS = "Expected to have finished reduction"


def train_ddp(
    module: nn.Module,
    task: Task,
    local: TorchOptimizerFactory,
    world: World,
    epoch: int,
    schedule: TrainingSchedule,
    measure: EvaluateFunction,
    communication: DDPCommunication,
    straggler: Straggler | None = None,
    adaptive: DDPBatches | None = None,
) -> None:
    """Train one rank's module with DDP, on the samples of the node with the same number.

    Raises:
        ConfigError: DDP cannot train the model.
        DivergedError: this rank's loss is not finite.
        LostNeighborError: another rank failed or timed out.
    """
    node = world.rank
    penalty = task.regularize(module)
    batches = adaptive or task.build_batches(node)
    torch.manual_seed(batches.integer_seed("forward"))  # dropout draws from torch's global generator
    with ddp_group(world, epoch) as averager:
        model = communication.build(module, straggler, averager)
        optimizer = local.constructor(model.parameters(), **local.options)
        sparse = None if task.sparsity is None else SparseTraining(module, optimizer, task.sparsity)
        seconds = 0.0
        pending_losses = PendingLosses(on_gpu=task.device.type != "cpu")
        measure(0, seconds, {node: flat_parameters(module)}, {})
        for round in range(schedule.rounds):
            schedule.on_round(round)
            began = perf_counter()
            local.begin_round(optimizer, round)
            if adaptive is not None:
                adaptive.begin_round(local, optimizer, round)
            with straggler.slow_step() if straggler else nullcontext():
                loss = run_pytorch_step(
                    model,
                    optimizer,
                    batches,
                    task.data.loss,
                    task.precision,
                    communication.every,
                    round,
                    penalty,
                    sparse,
                )
            pending_losses.add(round, {node: loss.detach()})
            if schedule.is_evaluation_due(round):
                synchronize(task.device)
                pending_losses.check()
            seconds += perf_counter() - began
            if schedule.is_evaluation_due(round):
                measure(round + 1, seconds, {node: flat_parameters(module)}, {node: loss.detach()})
    if sparse is not None:
        with sparse.deployed():
            deployed = module.state_dict()
        module.load_state_dict(deployed)


def run_pytorch_step(
    model: nn.Module,
    optimizer: Optimizer,
    batches: Minibatches,
    loss_of: LossFunction,
    precision: Precision = FULL_PRECISION,
    every: int = 1,
    round: int = 0,
    penalty: PenaltyFunction | None = None,
    sparse: SparseTraining | None = None,
) -> Tensor:
    """Run one round of an ordinary PyTorch loop, and return the minibatch loss `()`.

    Args:
        every: number of minibatches whose mean gradient takes a step; DDP averages it over the ranks only then.
        round: number of this minibatch, from 0.
        penalty: is added to the loss for the backward pass only.
    """
    inputs, targets = batches.next()
    is_last = (round + 1) % every == 0
    if round % every == 0:
        optimizer.zero_grad()
    with nullcontext() if is_last else model.no_sync(), sparse.training() if sparse else nullcontext():  # type: ignore[operator]
        with precision.autocast(inputs.device):
            loss = loss_of(model(inputs), targets)
        precision.run_backward(loss + penalty() if penalty else loss)
    if is_last:
        gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
        precision.unscale_(gradients)
        if every > 1:
            torch._foreach_div_(gradients, every)
        optimizer.step()
    return loss


@contextmanager
def ddp_group(world: World, epoch: int) -> Iterator[GradientAverager | None]:
    """Use torch's default process group, over gloo or NCCL, within the context.

    Returns:
        What averages gradients over shared memory; None if the process group does so itself.

    Raises:
        ConfigError: DDP cannot train the model.
        LostNeighborError: another rank failed or timed out.
    """
    timeout_s = max(world.transport.timeout_s, world.transport.connect_timeout_s)
    store, backend = world.run_store(epoch, "ddp"), world.ddp_backend(epoch)
    averager = None
    try:
        with world.gloo_interface():
            dist.init_process_group(
                backend, store=store, rank=world.rank, world_size=world.size, timeout=timedelta(seconds=timeout_s)
            )
        if (group := world.build_gradient_group(epoch)) is not None:
            averager = GradientAverager(group, world.size, timeout_s)
        yield averager
    except (RuntimeError, BrokenLinkError) as error:
        if _UNUSED_PARAMETERS in str(error):
            raise ConfigError(
                "DDP cannot train this model: some of its parameters take no part in the loss; freeze them "
                "(requires_grad=False) or leave the ddp baseline out"
            ) from error
        if averager is not None and averager.failure is not None:
            error, backend = averager.failure, averager.name
        how = str(error) if isinstance(error, BrokenLinkError) else describe_connection_error(error)
        if how is None:
            raise
        raise LostNeighborError(f"node {world.rank} lost another node: {how} (DDP, {backend})") from error
    finally:
        if averager is not None:
            averager.close()
        if dist.is_initialized():
            dist.destroy_process_group()
