"""Runs the methods `ddp` and `tree-allreduce` of experiments on real processes, by PyTorch's DDP.

`ddp_group` opens torch's process group, and `HostedDDP` lets the usual training loop step a `DDPNode`. When that node
asks for a gradient, `ModulePasses` runs the forward and backward pass.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from decentral.errors import ConfigError, LostNeighborError
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.module_passes import ModulePasses
from decentral.experiment.training.objective import flat_parameters
from decentral.experiment.training.snapshot import Snapshot
from decentral.experiment.training.traced_objective import TracedGradient
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.patches.error_texts import is_about_unused_parameters
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.ddp.ddp_node import BackwardPass, DDPNode
from decentral.runtime.ddp.ddp_shared_memory import GradientAverager
from decentral.runtime.launch.groups.run_group import get_timeout_s, open_run_group
from decentral.runtime.launch.world import World
from decentral.runtime.node import Node
from decentral.runtime.timeline import Timeline
from decentral.runtime.transport.link_errors import describe_connection_error
from decentral.runtime.transport.links import BrokenLinkError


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

    def capture(self, node: Node, round: int, seconds: float, progress: object = None) -> Snapshot:
        self.read_models({node.peer.node: node})
        return super().capture(node, round, seconds, progress)

    @torch.no_grad()
    def _restore_state(self, node: Node, snapshot: Snapshot) -> None:
        super()._restore_state(node, snapshot)
        objective = self.objectives[node.peer.node]
        for block in objective.layout:
            objective.module.get_parameter(block.name).copy_(block.of(node.x))
        assert isinstance(node, DDPNode)
        node.restore_gradients()


@contextmanager
def ddp_group(world: World, epoch: int, *, has_averager: bool = True) -> Iterator[GradientAverager | None]:
    """Open torch's default process group, over gloo or NCCL, and destroy it when the context ends.

    Args:
        epoch: the number of this run within the job.
        has_averager: False if the caller has its own means to average gradients.

    Yields:
        The averager of gradients over shared memory; None if the process group averages them itself.

    Raises:
        ConfigError: DDP cannot train the model.
        LostNeighborError: another rank failed or timed out.
    """
    who = f"node {world.rank} lost another node"
    with explain_ddp_errors(who, None), open_run_group(world, epoch):
        group = world.prepare_groups(epoch).build_gradient_group() if has_averager else None
        if group is None:
            yield None
            return
        averager = GradientAverager(group, world.size, get_timeout_s(world))
        with closing(averager), explain_ddp_errors(who, averager):
            yield averager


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
