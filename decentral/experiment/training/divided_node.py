"""An experiment's node of several ranks. The first runs the training loop, evaluates and saves; the others follow it.

Each rank has a `Node` for its share of the model. Before the first rank does anything that needs the others, it gives
them an `Order`, and they make the same call. To evaluations and checkpoints the node has one whole model.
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


class Order(IntEnum):
    """What the first rank is about to do."""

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
    """The first rank's node, which has the other ranks make its calls too."""

    def __init__(self, algorithm: Algorithm, x: Tensor, peer: Peer, driver: Driver) -> None:
        super().__init__(algorithm, x, peer, driver)
        self.are_others_waiting = True  # for an order

    @contextmanager
    def order(self, order: Order) -> Iterator[None]:
        """Have the other ranks do something within the context; they need no orders for the calls that it makes."""
        if not self.are_others_waiting:
            yield
            return
        self.are_others_waiting = False
        self.ranks.agree(_PLACE, order, self.round, self.elapsed_s)
        try:
            yield
        except (ExcludedNodeError, LostMeetingError):
            self.are_others_waiting = order is Order.DRAIN  # where all get these, and go on
            raise
        self.are_others_waiting = True

    def prepare(self) -> bool:
        if not self.survives:
            return super().prepare()
        with self.order(Order.PREPARE):
            return super().prepare()

    def start_segment(self, limit_s: float = inf) -> None:  # noqa: ARG002  a limit would end a step at only some ranks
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
    """Hosts one rank's share of a node; `local` is the algorithm's, and the peer has the layout of its share."""

    local: RankShare = field(kw_only=True)
    _node: Node | None = None

    def _create_node(self, number: int, start: Tensor) -> Node:
        ranks = self.local.share.ranks
        kind = LeadingNode if ranks.is_first else Node
        node = self._node = kind(self.algorithm, start[self.local.share.part].clone(), self.peers[number], self.driver)
        node.shared[OPTIMIZER] = DividedOptimizer(self.local.whole.optimizer, ranks)
        return node

    def read_model(self, node: Node) -> Tensor:
        with _order(node, Order.GATHER):
            return self.local.gather(node.x)

    def weigh_model(self, node: Node) -> tuple[Tensor, float] | None:
        """Return the whole model with the first rank's weight; the other ranks may have weights of their own."""
        with _order(node, Order.WEIGH):
            weighted = self.algorithm.weighted_model(node.state, node.peer)
            own, own_weight = weighted or (node.x, 1.0)
            (weight, *_), are_weighted = node.ranks.agree("an evaluation", own_weight, weighted is not None)
            if not any(are_weighted):
                return None
            return self.local.share.assemble(own * (weight / own_weight) if own_weight else node.x * weight), weight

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
        """Restore each rank from the snapshot that the first one has."""
        ranks = node.ranks
        whole = self.local.whole
        own_state = _scatter_states(node, {} if snapshot is None else snapshot.tensors)
        content = b""
        if snapshot is not None:
            common = {name: t for name, t in snapshot.tensors.items() if not name.startswith((RANK_PREFIX, "course."))}
            content = write_bytes(snapshot.to_document(), common)
        content = ranks.broadcast_bytes("the load of a checkpoint", content)
        snapshot = snapshot or Snapshot.from_document(*read_bytes(content))
        restore(snapshot, replace(node.state, x=whole.x, local=whole), self.objectives[node.peer.node])
        node.x.copy_(whole.x[self.local.share.part])
        if own_state:
            document, tensors = read_bytes(own_state)
            node.load_state_dict({**document, "algorithm": tensors})

    def follow(self, start: Tensor, rounds: int) -> None:
        """Follow the first rank's orders to the end of the run, as any other rank.

        Raises:
            DecentralError: the first rank has ended the run with one.
        """
        (node,) = self.build(dict.fromkeys(self.peers, start)).values()
        node.last_round = node.last_round if self.algorithm.is_asynchronous else rounds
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
            order, round, node.elapsed_s = (by_rank[0] for by_rank in node.ranks.agree(_PLACE, 0, 0, 0))
            node.round = int(round)
            if order == Order.END:
                break
            actions[Order(int(order))]()
        self._leave_together()
        code, _, text = node.ranks.broadcast_bytes(_PLACE, b"").decode().partition(" ")
        if code:
            error = build_error(text, int(code))
            error.echo = True
            raise error

    @contextmanager
    def lead(self) -> Iterator[None]:
        """Let the other ranks end with the context, as the first rank; an error of ours becomes theirs too."""
        try:
            yield
        except DecentralError as error:
            with suppress(LostNeighborError):
                self._dismiss(f"{error.exit_code} {error}")
            raise
        self._dismiss("")

    def _dismiss(self, outcome: str) -> None:
        if isinstance(node := self._node, LeadingNode) and node.are_others_waiting:
            with node.order(Order.END):
                self._leave_together()
                node.ranks.broadcast_bytes(_PLACE, outcome.encode())

    def _leave_together(self) -> None:
        """If one rank has left the job, as after SIGTERM on this host alone, let no other wait for its neighbors."""
        assert isinstance(self.driver, RankDriver)
        self.driver.leave_together()


def _order(node: Node, order: Order) -> AbstractContextManager[None]:
    """Give an order at the first rank; the others have come here because of it."""
    return node.order(order) if isinstance(node, LeadingNode) else nullcontext()


def _drain(node: Node) -> None:
    with suppress(ExcludedNodeError, LostMeetingError):  # the first rank gets it too, and decides
        node.drain()


def _gather_states(node: Node) -> dict[str, Tensor]:
    """Return at the first rank the method's state of each rank, as bytes; one after the other, to save memory."""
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
    """Return this rank's part of what `_gather_states` has returned to the first; empty if that has none."""
    ranks = node.ranks
    if not ranks.is_first:
        return ranks.select((0, ranks.index)).broadcast_bytes("the load of a checkpoint", b"")

    def read(index: int) -> bytes:
        return tensors[name].numpy().tobytes() if (name := f"{RANK_PREFIX}{index}") in tensors else b""

    for index in range(1, ranks.size):
        ranks.select((0, index)).broadcast_bytes("the load of a checkpoint", read(index))
    return read(0)
