"""Hosts one rank of a node that has several.

All ranks run the training loop. Each computes a slice of the node's minibatch, and torch's DDP averages their gradients
during the backward pass. All step the whole model, and the method of each exchanges one share of it with the other
nodes. Between two steps each rank has the whole model, so the first one alone can evaluate it.

A snapshot of such a node has the whole model and optimizer, and under `RANK_PREFIX` the bytes of each rank's other
state. Ranks send and receive those one after the other, to save memory.
"""

import gc
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from decentral.config.options import method_section
from decentral.errors import ConfigError
from decentral.experiment.loops.ddp import explain_ddp_errors
from decentral.experiment.loops.hosted_rank import HostedRank
from decentral.experiment.loops.snapshot import RANK_PREFIX, Snapshot, capture, restore
from decentral.experiment.tasks.objective import Objective
from decentral.integrations.loop.ddp.ddp_reducer import DDPReducer
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.effects import Computation, RepeatedGradient
from decentral.interface.local_problem import Batch
from decentral.interface.peer import Peer
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.launch.groups.run_group import open_node_group
from decentral.runtime.launch.world import World
from decentral.runtime.node import Node
from decentral.runtime.replica.model_share import ModelShare
from decentral.runtime.replica.replica import Replica
from decentral.runtime.state_serialization import read_bytes, write_bytes
from decentral.runtime.transport.groups.node_ranks import NodeRanks

_SAVE = "a checkpoint"
_LOAD = "the load of a checkpoint"


class HostedShare(HostedRank):
    """Hosts this rank's share of a node; `host_share` builds it.

    Args:
        peer: of the whole node.
        groups: builds the process groups of the node's ranks.
    """

    def __init__(
        self, algorithm: Algorithm, driver: RankDriver, peer: Peer, objective: Objective, groups: GroupBuilder
    ) -> None:
        super().__init__(algorithm, driver, peer, objective)
        self._groups = groups
        self._reducer: DDPReducer | None = None

    def _build_replica(self, algorithm: Algorithm, peer: Peer) -> Replica:
        whole = self._local.whole
        self._local.model = ModelShare(whole, self.ranks)
        replica = super()._build_replica(algorithm, peer)
        communication = DDPCommunication(method_section("ddp")(name="ddp"), (), whole.dtype, self.ranks.size)
        self._communication = communication
        self._reducer = DDPReducer(
            replica.node, communication, communication.build, whole.module, self._groups, always=True
        )
        return replica

    def _compute(self, at: Tensor, computation: Computation[Any] | None = None) -> Any:
        if computation is not None and type(computation) is not RepeatedGradient:
            kind = type(computation).__name__
            raise ConfigError(f"found {kind} in the method; ranks of a node compute only gradients of minibatches")
        return super()._compute(at, computation)

    def _backpropagate(self, at: Tensor, batch: Batch, *, is_extra: bool) -> Tensor:
        reducer = self._reducer
        assert reducer is not None
        own_batch, weight = self._slice(batch)
        who = f"node {self.driver.hosted_nodes[0]} lost one of its ranks"
        with explain_ddp_errors(who, self._communication.averager, self.ranks.before_failure):
            reducer.see_forward(may_be_last=True)
            own_loss = self._objective.backpropagate(at, own_batch, is_extra=is_extra, weight=weight)
            reducer.finish()
            reducer.end_step()
        loss = own_loss.reshape(1).div(self.ranks.size)
        self.ranks.sum_(loss)
        self._objective.finish_gradients(self._local.factory.unused)
        return loss[0]

    def weigh_model(self, node: Node) -> tuple[Tensor, float] | None:
        """Return the whole model times the first rank's weight, and that weight; None if the method has no weights.

        Raises:
            ConfigError: the method's summand of the averaged model is no multiple of its model.
        """
        weighted = super().weigh_model(node)
        if weighted is None:
            return None
        summand, weight = weighted
        if summand is not node.x and not torch.allclose(summand, node.x * weight, equal_nan=True):
            raise ConfigError("found a `weighted_model` that is not a multiple of the model; remove ranks_per_node")
        whole = self.read_model(node)
        return whole if weight == 1 else whole * weight, weight

    def capture(self, node: Node, round: int, seconds: float, progress: object = None) -> Snapshot:
        """Return a snapshot of the whole model and its optimizer; the first rank's has each rank's other state too."""
        states = gather_states(self.replica)
        whole = State(self._local.whole.x, self._local.stored)
        snapshot = capture(whole, self._objective, round, seconds, self.driver.bytes_sent[node.peer.node], progress)
        return replace(snapshot, tensors=snapshot.tensors | states)

    def share_snapshots(self, saved: Mapping[int, Snapshot] | None) -> Mapping[int, Snapshot] | None:
        (number,) = self.peers
        snapshot = scatter_snapshot(self.ranks, saved[number] if saved else None)
        return None if snapshot is None else {number: snapshot}

    def _restore_state(self, node: Node, snapshot: Snapshot) -> None:
        whole = self._local.whole
        restore(snapshot, replace(node.state, x=whole.x, local=self._local.stored), self._objective)
        whole.point_at(whole.x)
        self.replica.read_weights()
        self.replica.model.point_at(node.x)
        load_own_state(self.replica, snapshot)

    def close(self) -> None:
        """Release DDP, which must end before its process group."""
        if self._reducer is not None:
            self._reducer.close()
        self._reducer = None
        gc.collect()


@contextmanager
def host_share(
    world: World, epoch: int, algorithm: Algorithm, driver: RankDriver, peer: Peer, objective: Objective
) -> Iterator[HostedShare]:
    """Yield this rank's share of a node, in the run `epoch`. All ranks of the node enter together."""
    with (
        open_node_group(world, epoch) as groups,
        closing(HostedShare(algorithm, driver, peer, objective, groups)) as hosted,
    ):
        yield hosted


def gather_states(replica: Replica) -> dict[str, Tensor]:
    """Return the state of each rank as a tensor of bytes on the first rank, and nothing on the others."""
    ranks = replica.ranks
    saved = replica.state_dict()
    contents = [write_bytes({key: value for key, value in saved.items() if key != "algorithm"}, saved["algorithm"])]
    if not ranks.is_first:
        ranks.select((0, ranks.index)).gather_bytes(_SAVE, contents[0])
        return {}
    contents += [ranks.select((0, index)).gather_bytes(_SAVE, b"")[1] for index in range(1, ranks.size)]
    return {f"{RANK_PREFIX}{index}": _to_tensor(content) for index, content in enumerate(contents)}


def scatter_snapshot(ranks: NodeRanks, snapshot: Snapshot | None) -> Snapshot | None:
    """Return the first rank's snapshot on each rank, with that rank's state; None if the first rank has none.

    Raises:
        ConfigError: the snapshot is of a node with another number of ranks.
    """
    tensors = {} if snapshot is None else snapshot.tensors
    common = {name: tensor for name, tensor in tensors.items() if not name.startswith(RANK_PREFIX)}
    count = int(ranks.max(_LOAD, len(tensors) - len(common)))
    if count not in (0, ranks.size):
        error = ConfigError(f"found nodes of {ranks.size} ranks; the nodes in the checkpoint have {count}")
        error.echo = not ranks.is_first
        raise error
    content = ranks.broadcast_bytes(_LOAD, b"" if snapshot is None else write_bytes(snapshot.to_document(), common))
    if not content:
        return None
    if ranks.is_first:
        for index in range(1, count):
            ranks.select((0, index)).broadcast_bytes(_LOAD, tensors[f"{RANK_PREFIX}{index}"].numpy().tobytes())
        return snapshot
    received = Snapshot.from_document(*read_bytes(content))
    if not count:
        return received
    own_state = _to_tensor(ranks.select((0, ranks.index)).broadcast_bytes(_LOAD, b""))
    return replace(received, tensors=received.tensors | {f"{RANK_PREFIX}{ranks.index}": own_state})


def load_own_state(replica: Replica, snapshot: Snapshot) -> None:
    """Give a rank its state of the method, if the snapshot has more than model and optimizer."""
    state = snapshot.tensors.get(f"{RANK_PREFIX}{replica.ranks.index}")
    if state is not None:
        document, tensors = read_bytes(state.numpy().tobytes())
        replica.load_state_dict({**document, "algorithm": tensors})


def _to_tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)
