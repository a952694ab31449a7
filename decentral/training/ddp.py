"""The DDP baseline: torch's DistributedDataParallel in an ordinary PyTorch loop, without effects or drivers."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from time import perf_counter

import torch
import torch.distributed as dist
from torch import nn

from decentral.errors import ConfigError, LostNeighborError
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.launch.world import World
from decentral.training.ddp_batches import DDPBatches
from decentral.training.ddp_communication import DDPCommunication
from decentral.training.ddp_shared_memory import GradientAverager
from decentral.training.ddp_step import DDPStep
from decentral.training.loop import EvaluateFunction, PendingLosses, TrainingSchedule
from decentral.training.objective import flat_parameters
from decentral.training.stragglers import Straggler
from decentral.training.task import Task
from decentral.transport.devices import synchronize
from decentral.transport.gloo import describe_connection_error
from decentral.transport.links import BrokenLinkError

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
    batches = adaptive or task.build_batches(node)
    torch.manual_seed(batches.integer_seed("forward"))  # dropout draws from torch's global generator
    with ddp_group(world, epoch) as averager:
        model = communication.build(module, straggler, averager)
        optimizer = local.constructor(model.parameters(), **local.options)
        step = DDPStep(task, model, optimizer, batches, communication.every)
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
                loss = step(round)
            pending_losses.add(round, {node: loss.detach()})
            if schedule.is_evaluation_due(round):
                synchronize(task.device)
                pending_losses.check()
            seconds += perf_counter() - began
            if schedule.is_evaluation_due(round):
                measure(round + 1, seconds, {node: flat_parameters(module)}, {node: loss.detach()})
    step.deploy()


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
