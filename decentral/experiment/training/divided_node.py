"""Hosts an experiment's node that consists of several ranks (processes).

Each rank has a `Node` for its share of the model. Only the first rank runs the training loop, evaluates and saves; the
other ranks wait in `DividedNode.follow`. Before the first rank makes a call that needs them, it sends them an `Order`,
and they make the same call. Evaluations and checkpoints see one whole model.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from enum import IntEnum, auto
from math import inf

import torch
from torch import Tensor

from decentral.errors import (
    ConfigError,
    DecentralError,
    ExcludedNodeError,
    LostMeetingError,
    LostNeighborError,
    build_error,
)
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.rank_share import RankShare
from decentral.experiment.training.snapshot import RANK_PREFIX, Snapshot, capture, restore
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from decentral.runtime.drivers.driver import Driver, GradientFunction
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.handover import OPTIMIZER
from decentral.runtime.multirank.divided_optimizer import DividedOptimizer
from decentral.runtime.node import Node
from decentral.runtime.state_serialization import read_bytes, write_bytes

_PLACE = "the wait for its first rank"
"""Names the collectives that carry orders, for error messages."""


class Order(IntEnum):
    """The call that the first rank is about to make, and that the other ranks must make too."""

    PREPARE = auto()
    START_SEGMENT = auto()
    RESUME = auto()
    STEP = auto()
    DRAIN = auto()
    GATHER = auto()
    WEIGH = auto()
    SAVE = auto()
    LOAD = auto()
    END = auto()


class LeadingNode(Node):
    """The `Node` of the first rank; it orders the other ranks to make each call that needs all ranks."""

    def __init__(self, algorithm: Algorithm, x: Tensor, peer: Peer, driver: Driver) -> None:
        super().__init__(algorithm, x, peer, driver)
        self.are_others_waiting = True  # whether the other ranks wait for the next order

    @contextmanager
    def order(self, order: Order) -> Iterator[None]:
        """Send an order to the other ranks, which carry it out while the first rank runs the body of the context.

        A nested order is not sent: the other ranks reach the nested call by themselves.
        """
        if not self.are_others_waiting:
            yield
            return
        self.are_others_waiting = False
        self.ranks.agree(_PLACE, order, self.round, self.elapsed_s)
        try:
            yield
        except (ExcludedNodeError, LostMeetingError):
            # In a drain, the other ranks get the same error, ignore it, and wait for the next order.
            self.are_others_waiting = order is Order.DRAIN
            raise
        self.are_others_waiting = True

    def prepare(self) -> bool:
        if not self.survives:
            return super().prepare()
        with self.order(Order.PREPARE):
            return super().prepare()

    def start_segment(self, limit_s: float = inf) -> None:  # noqa: ARG002
        # The time limit is not passed on: it would end a step at only some of the ranks.
        with self.order(Order.START_SEGMENT):
            super().start_segment()

    def resume(self) -> None:
        with self.order(Order.RESUME):
            super().resume()

    def run_step(self, gradient: GradientFunction) -> Tensor:
        with self.order(Order.STEP):
            return super().run_step(gradient)

    def drain(self) -> None:
        with self.order(Order.DRAIN):
            super().drain()


@dataclass
class DividedNode(HostedNodes):
    """Hosts one rank's share of a node.

    `local` is also the algorithm's local optimizer, and the peer's layout covers only this rank's share.
    """

    local: RankShare = field(kw_only=True)
    _node: Node | None = None

    def _create_node(self, number: int, start: Tensor) -> Node:
        ranks = self.local.share.ranks
        node_class = LeadingNode if ranks.is_first else Node
        node = node_class(self.algorithm, start[self.local.share.part].clone(), self.peers[number], self.driver)
        self._node = node
        node.shared[OPTIMIZER] = DividedOptimizer(self.local.whole.optimizer, ranks)
        return node

    def read_model(self, node: Node) -> Tensor:
        """Gather the whole model `(d,)` from the shares of all ranks."""
        with _order(node, Order.GATHER):
            return self.local.gather(node.x)

    def weigh_model(self, node: Node) -> tuple[Tensor, float] | None:
        """Return the whole node's summand of the averaged model and its weight; None if no rank has a weight.

        The ranks' weights may differ, so each share is rescaled to the weight of the first rank.
        """
        with _order(node, Order.WEIGH):
            weighted = self.algorithm.weighted_model(node.state, node.peer)
            summand, rank_weight = weighted or (node.x, 1.0)
            weights, are_weighted = node.ranks.agree("an evaluation", rank_weight, weighted is not None)
            if not any(are_weighted):
                return None
            first_weight = weights[0]
            rescaled = summand * (first_weight / rank_weight) if rank_weight else node.x * first_weight
            return self.local.share.assemble(rescaled), first_weight

    def capture(self, node: Node, round: int, seconds: float, progress: object = None) -> Snapshot:
        """Return a snapshot of the whole model and its optimizer, with the method's state of each rank as bytes."""
        number = node.peer.node
        whole = State(self.read_model(node), self.local.whole)
        with _order(node, Order.SAVE):
            states = _gather_states(node)
        snapshot = capture(whole, self.objectives[number], round, seconds, self.driver.bytes_sent[number], progress)
        return replace(snapshot, tensors=snapshot.tensors | states)

    def _restore_state(self, node: Node, snapshot: Snapshot) -> None:
        states = [tensor for name, tensor in snapshot.tensors.items() if name.startswith(RANK_PREFIX)]
        if len(states) not in (0, node.ranks.size):
            raise ConfigError(f"found nodes of {node.ranks.size} ranks; those of the checkpoint have {len(states)}")
        with _order(node, Order.LOAD):
            self._load(node, snapshot)

    def _load(self, node: Node, snapshot: Snapshot | None) -> None:
        """Restore this rank from a snapshot; all ranks call this together, and all but the first pass None."""
        ranks = node.ranks
        whole = self.local.whole
        rank_state = _scatter_states(node, {} if snapshot is None else snapshot.tensors)
        content = b""
        if snapshot is not None:
            common = {name: t for name, t in snapshot.tensors.items() if not name.startswith((RANK_PREFIX, "course."))}
            content = write_bytes(snapshot.to_document(), common)
        content = ranks.broadcast_bytes("the load of a checkpoint", content)
        snapshot = snapshot or Snapshot.from_document(*read_bytes(content))
        restore(snapshot, replace(node.state, x=whole.x, local=whole), self.objectives[node.peer.node])
        node.x.copy_(whole.x[self.local.share.part])
        if rank_state:
            document, tensors = read_bytes(rank_state)
            node.load_state_dict({**document, "algorithm": tensors})

    def follow(self, start: Tensor, rounds: int) -> None:
        """Carry out the first rank's orders until the run ends; every rank but the first calls this.

        Args:
            start: `(d,)`, the whole initial model.
            rounds: the number of rounds of the run.

        Raises:
            DecentralError: the first rank has ended the run with this error.
        """
        (node,) = self.build(dict.fromkeys(self.peers, start)).values()
        if not self.algorithm.is_asynchronous:
            node.last_round = rounds
        actions: dict[Order, Callable[[], object]] = {
            Order.PREPARE: node.prepare,
            Order.START_SEGMENT: node.start_segment,
            Order.RESUME: node.resume,
            Order.STEP: lambda: self.run_step(node),
            Order.DRAIN: lambda: _drain(node),
            Order.GATHER: lambda: self.read_model(node),
            Order.WEIGH: lambda: self.weigh_model(node),
            Order.SAVE: lambda: _gather_states(node),
            Order.LOAD: lambda: self._load(node, None),
        }
        while True:
            # Only the first rank's three numbers count; the zeros are placeholders.
            order, round, node.elapsed_s = (by_rank[0] for by_rank in node.ranks.agree(_PLACE, 0, 0, 0))
            node.round = int(round)
            if order == Order.END:
                break
            actions[Order(int(order))]()
        self._leave_together()
        outcome = node.ranks.broadcast_bytes(_PLACE, b"").decode()  # sent by `_end_other_ranks`
        exit_code, _, message = outcome.partition(" ")
        if exit_code:
            error = build_error(message, int(exit_code))
            error.echo = True
            raise error

    @contextmanager
    def lead(self) -> Iterator[None]:
        """Wrap the first rank's training: when the context ends, the other ranks return from `follow`.

        If a `DecentralError` ends the context, the other ranks raise the same error.
        """
        try:
            yield
        except DecentralError as error:
            with suppress(LostNeighborError):
                self._end_other_ranks(f"{error.exit_code} {error}")
            raise
        self._end_other_ranks("")

    def _end_other_ranks(self, outcome: str) -> None:
        """Send the last order; `outcome` is an exit code and a message, or empty after a successful run."""
        node = self._node
        if isinstance(node, LeadingNode) and node.are_others_waiting:
            with node.order(Order.END):
                self._leave_together()
                node.ranks.broadcast_bytes(_PLACE, outcome.encode())

    def _leave_together(self) -> None:
        """Make all ranks leave the job if any has left, as after SIGTERM on this host, so none waits for neighbors."""
        assert isinstance(self.driver, RankDriver)
        self.driver.leave_together()


def _order(node: Node, order: Order) -> AbstractContextManager[None]:
    """Return a context that sends the order at the first rank, and does nothing at the ranks that follow it."""
    return node.order(order) if isinstance(node, LeadingNode) else nullcontext()


def _drain(node: Node) -> None:
    with suppress(ExcludedNodeError, LostMeetingError):  # the first rank gets the same error, and handles it
        node.drain()


def _gather_states(node: Node) -> dict[str, Tensor]:
    """Collect each rank's state of the method at the first rank, as tensors of bytes; other ranks get an empty dict.

    The ranks send one after the other, to save memory.
    """
    ranks = node.ranks
    saved = node.state_dict()
    contents = [write_bytes({key: value for key, value in saved.items() if key != "algorithm"}, saved["algorithm"])]
    if not ranks.is_first:
        ranks.select((0, ranks.index)).gather_bytes("a checkpoint", contents[0])
        return {}
    contents += [ranks.select((0, index)).gather_bytes("a checkpoint", b"")[1] for index in range(1, ranks.size)]
    tensors = (torch.frombuffer(bytearray(content), dtype=torch.uint8) for content in contents)
    return {f"{RANK_PREFIX}{index}": tensor for index, tensor in enumerate(tensors)}


def _scatter_states(node: Node, tensors: Mapping[str, Tensor]) -> bytes:
    """Send each rank its state from the first rank's `tensors`, and return this rank's state.

    This is the inverse of `_gather_states`. The result is empty if `tensors` holds no state for this rank.
    """
    ranks = node.ranks
    if not ranks.is_first:
        return ranks.select((0, ranks.index)).broadcast_bytes("the load of a checkpoint", b"")

    def read(index: int) -> bytes:
        name = f"{RANK_PREFIX}{index}"
        return tensors[name].numpy().tobytes() if name in tensors else b""

    for index in range(1, ranks.size):
        ranks.select((0, index)).broadcast_bytes("the load of a checkpoint", read(index))
    return read(0)
