"""Runs the baseline of experiments: PyTorch's DistributedDataParallel (DDP), on real processes.

`ddp_group` opens torch's process group, and `HostedDDP` lets the usual training loop step a `DDPNode`. When that node
asks for a gradient, `ModulePasses` runs the forward and backward pass. `node_group` opens the group within a node.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.errors import ConfigError, LostNeighborError
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.module_passes import ModulePasses
from decentral.experiment.training.objective import flat_parameters
from decentral.experiment.training.traced_objective import TracedGradient
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.patches.error_texts import is_about_unused_parameters
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.ddp.ddp_node import BackwardPass, DDPNode
from decentral.runtime.ddp.ddp_shared_memory import GradientAverager
from decentral.runtime.launch.groups.address_backend import bind_backend
from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.launch.world import World
from decentral.runtime.node import Node
from decentral.runtime.timeline import Timeline
from decentral.runtime.transport.authentication import authenticate_group
from decentral.runtime.transport.links import FOR_EVER_S, BrokenLinkError
from decentral.runtime.transport.media import nccl
from decentral.runtime.transport.media.gloo import describe_connection_error


@dataclass(kw_only=True)
class HostedDDP(HostedNodes):
    """Hosts the one `DDPNode` of this process.

    DDP trains the parameters of the objective's module directly. The node's flat vector `x` is only a copy of them,
    which `read_models` refreshes. In a node of several ranks, DDP averages over all ranks of the job.
    """

    communication: DDPCommunication
    timeline: Timeline | None = None
    mixes: ClassVar[bool] = False

    @property
    def transports(self) -> frozenset[str]:
        return frozenset({str(self.communication.transport)})

    def _build_node(self, number: int, start: Tensor) -> Node:
        objective = self.objectives[number]
        local = self.algorithm.local
        assert isinstance(local, TorchOptimizerFactory)
        module = objective.module
        optimizer = local.constructor(module.parameters(), **local.options)
        # Give the node the module's optimizer, whose learning rates it sets, in place of a new optimizer for `x`.
        algorithm = replace(self.algorithm, local=replace(local, constructor=lambda *_, **__: optimizer))
        trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
        node = DDPNode(algorithm, start.clone(), self.peers[number], self.driver, trained)
        # Dropout draws from torch's global generator.
        torch.manual_seed(objective.batches.integer_seed("forward") ^ self.ranks.index)
        node.connect(self.communication, module)
        passes = ModulePasses(objective, optimizer, self.ranks)
        node.tracer = self.tracer
        if objective.adaptive_batches is not None:
            node.register_step_hook(objective.adaptive_batches.step)

        def run_passes(*_: object) -> BackwardPass:
            with node.accumulate():
                return passes.run(node.model)

        self.gradient = run_passes if self.timeline is None else TracedGradient(objective, self.timeline, run_passes)
        return node

    def run_step(self, node: Node) -> Tensor:
        straggler = self.communication.straggler
        with nullcontext() if straggler is None else straggler.slow_step():
            return super().run_step(node)

    def read_models(self, nodes: Mapping[int, Node]) -> dict[int, Tensor]:
        return {n: node.x.copy_(flat_parameters(self.objectives[n].module)) for n, node in nodes.items()}


@contextmanager
def ddp_group(world: World, epoch: int) -> Iterator[GradientAverager | None]:
    """Open torch's default process group, over gloo or NCCL, and destroy it when the context ends.

    Args:
        epoch: the number of this run within the job.

    Yields:
        The averager of gradients over shared memory; None if the process group averages them itself.

    Raises:
        ConfigError: DDP cannot train the model.
        LostNeighborError: another rank failed or timed out.
    """
    who = f"node {world.rank} lost another node"
    with explain_ddp_errors(who, None), _open_default_group(world, epoch):
        group = world.prepare_groups(epoch).build_gradient_group()
        if group is None:
            yield None
            return
        averager = GradientAverager(group, world.size, _get_timeout_s(world))
        with closing(averager), explain_ddp_errors(who, averager):
            yield averager


@contextmanager
def node_group(world: World, epoch: int) -> Iterator[GroupBuilder]:
    """Make the ranks of this node torch's default process group, and yield the builder of their other groups.

    The ranks wait for each other without a timeout, as they do while the first one evaluates.
    """
    groups = world.node_groups
    assert groups is not None
    device = world.compute_device
    interface = None if groups.one_machine else groups.transport.interface
    node_world = replace(
        world,
        rank=groups.rank,
        size=groups.size,
        store=groups.store,
        device=groups.device,
        transport=groups.transport.model_copy(update={"timeout_s": FOR_EVER_S, "interface": interface}),
        one_machine=groups.one_machine,
        mpi_context=None,
        backend=nccl.build_backend(device, FOR_EVER_S) if nccl.is_available(device) else None,
        address="" if groups.one_machine else world.address,
    )
    with _open_default_group(node_world, epoch):
        yield node_world.prepare_groups(epoch)


def _get_timeout_s(world: World) -> float:
    return max(world.transport.timeout_s, world.transport.connect_timeout_s)


@contextmanager
def _open_default_group(world: World, epoch: int) -> Iterator[None]:
    store = world.run_store(epoch, "ddp")
    backend = world.prepare_groups(epoch).choose_ddp_backend()
    try:
        with world.gloo_interface():
            dist.init_process_group(
                bind_backend(backend, world),
                store=store,
                rank=world.rank,
                world_size=world.size,
                timeout=timedelta(seconds=_get_timeout_s(world)),
                device_id=world.compute_device if backend == "nccl" else None,  # or torch guesses the GPU
            )
        if backend == "gloo":
            authenticate_group(dist.group.WORLD, store)
        yield
    finally:
        if dist.is_initialized():
            dist.destroy_process_group()


@contextmanager
def explain_ddp_errors(
    who: str, averager: GradientAverager | None, before_loss: Callable[[], None] = lambda: None
) -> Iterator[None]:
    """Turn DDP's errors within the context into errors of one line.

    Args:
        who: begins the line if another rank is gone.
        averager: what averages the gradients in place of torch's process group.
        before_loss: called before the error of a lost rank is raised.

    Raises:
        ConfigError: DDP cannot train the model.
        LostNeighborError: another rank failed or timed out.
    """
    try:
        yield
    except (RuntimeError, BrokenLinkError) as error:
        if is_about_unused_parameters(error):
            raise ConfigError(
                "DDP cannot train this model: some of its parameters take no part in the loss; freeze them "
                "(requires_grad=False) or leave the ddp baseline out"
            ) from error
        cause = error if averager is None else averager.failure or error
        reason = str(cause) if isinstance(cause, BrokenLinkError) else describe_connection_error(cause)
        if reason is None:
            raise
        before_loss()
        medium = f", {averager.name}" if averager is not None and averager.failure else ""
        raise LostNeighborError(f"{who}: {reason} (DDP{medium})") from cause
