"""Runs the methods `ddp` and `tree-allreduce` of experiments on real processes, by PyTorch's DDP.

`ddp_group` opens torch's process group, and `HostedDDP` runs the forward and backward passes through torch's DDP.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import ClassVar

from torch import Tensor, nn

from decentral.errors import ConfigError, LostNeighborError
from decentral.experiment.loops.hosted_rank import HostedRank
from decentral.experiment.loops.snapshot import Snapshot
from decentral.experiment.tasks.objective import Objective
from decentral.integrations.loop.ddp.ddp_replica import DDPReplica
from decentral.interface.algorithm import Algorithm
from decentral.interface.local_problem import Batch
from decentral.interface.peer import Peer
from decentral.patches.error_texts import is_about_unused_parameters
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.ddp.ddp_shared_memory import GradientAverager
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.groups.run_group import get_timeout_s, open_run_group
from decentral.runtime.launch.world import World
from decentral.runtime.node import Node
from decentral.runtime.transport.link_errors import describe_connection_error
from decentral.runtime.transport.links import BrokenLinkError


class HostedDDP(HostedRank):
    """Hosts the `DDPReplica` of this process. In a node of several ranks, DDP averages over all ranks of the job."""

    replica: DDPReplica
    mixes: ClassVar[bool] = False
    _wrapper: nn.Module | None = None

    def __init__(
        self,
        algorithm: Algorithm,
        driver: RankDriver,
        peer: Peer,
        objective: Objective,
        communication: DDPCommunication,
    ) -> None:
        super().__init__(algorithm, driver, peer, objective)
        self._communication = communication

    def _list_optimized(self) -> list[nn.Parameter]:
        return [*self._objective.module.parameters()]  # checkpoints count the frozen ones too

    def _build_replica(self, algorithm: Algorithm, peer: Peer) -> DDPReplica:
        peer.layout = self._local.model.layout
        replica = DDPReplica(algorithm, self._local, peer, self.driver, self._communication)
        self._connect(replica)
        self._local.rounds_per_step = self._communication.every
        self._local.before_update = self._objective.finish_gradients  # which clips the mean of all minibatches
        return replica

    def _connect(self, replica: DDPReplica) -> None:
        self._wrapper = replica.node.connect(self._communication, self._objective.module)

    def _accumulate(self) -> AbstractContextManager[None]:
        return self.replica.node.accumulate()

    def _open_steps(self, node: Node, objective: Objective) -> None:
        """Register no hook, with which a step would cost more than with torch's DDP alone."""

    def run_step(self) -> Tensor:
        self._objective.begin_step(self.replica.round // self._communication.every)
        straggler = self._communication.straggler
        with nullcontext() if straggler is None else straggler.slow_step():
            return super().run_step()

    def _backpropagate(self, at: Tensor, batch: Batch, *, is_extra: bool) -> Tensor:
        objective = self._objective
        replica = self.replica
        own_batch, weight = self._slice(batch)
        if objective.sparsity is not None:  # it derives the weights of this step from `at`
            replica.read_weights()
        with self._accumulate():
            loss = objective.backpropagate(at, own_batch, is_extra=is_extra, weight=weight, wrapper=self._wrapper)
        objective.observe_batch()
        if objective.sparsity is not None:
            replica.model.point_at(at)
        return loss

    def _clear_gradients(self) -> None:
        if not self.replica.keeps_gradients:
            super()._clear_gradients()

    def read_model(self, node: Node) -> Tensor:
        self.replica.read_weights()  # DDP steps the parameters, and not the vector
        return node.x

    def capture(self, node: Node, round: int, seconds: float, progress: object = None) -> Snapshot:
        self.replica.read_weights()
        return super().capture(node, round, seconds, progress)


@contextmanager
def ddp_group(
    world: World, epoch: int, *, has_averager: bool = True, nbytes: int = 0
) -> Iterator[GradientAverager | None]:
    """Open torch's default process group, over gloo or NCCL, and destroy it when the context ends.

    Args:
        epoch: the number of this run within the job.
        has_averager: False if the caller has its own means to average gradients.
        nbytes: of the model; a large one gets more time.

    Yields:
        The averager of gradients over shared memory; None if the process group averages them itself.

    Raises:
        ConfigError: DDP cannot train the model.
        LostNeighborError: another rank failed or timed out.
    """
    who = f"node {world.rank} lost its connection to another node"
    with explain_ddp_errors(who, None), open_run_group(world, epoch, nbytes):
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
                "DDP cannot train this model: some of its parameters do not contribute to the loss; freeze them "
                "(requires_grad=False) or remove the ddp baseline"
            ) from error
        cause = error if averager is None else averager.failure or error
        reason = str(cause) if isinstance(cause, BrokenLinkError) else describe_connection_error(cause)
        if reason is None:
            raise
        before_loss()
        medium = f", {averager.name}" if averager is not None and averager.failure else ""
        raise LostNeighborError(f"{who}: {reason} (DDP{medium})") from cause
