"""The interface between an algorithm and its driver: the algorithm awaits effects, the driver answers them.

An algorithm is a frozen config with `init(x, peer) -> State` and `async def step(state, peer) -> loss`. It communicates
only by awaiting the effects of `decentral.interface.effects`, usually through the methods of `Peer`.

Answers (gradients, received payloads) are valid until the step ends, those of a message until the next one, those of a
push until the next one of the same neighbor is polled: clone what the State keeps longer. Do not write to received
tensors: on one host they are the neighbor's own memory. A payload may change as soon as `exchange` or `mix_` has
returned; one that was posted, once it is collected.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.interface.distance_meter import DistanceMeter
from decentral.interface.effects import (
    FINAL_PUSH,
    SENDER_DIED,
    AllReduce,
    Arrival,
    Collect,
    Computation,
    Effect,
    Exchange,
    ExchangeMessages,
    FullGradient,
    Gather,
    Gradient,
    LossAndGradient,
    Message,
    Mix,
    Now,
    Payload,
    Poll,
    Post,
    Push,
    Receive,
    RepeatedGradient,
    Respond,
    Responder,
    Send,
    Ticket,
)
from decentral.interface.local_problem import ScaledGradient
from decentral.interface.processor import Processor
from decentral.interface.resets import ResetLog
from decentral.interface.written_parts import WrittenParts
from decentral.primitives.weighted_sum import once_warm, sum_into
from decentral.seeding import derive_seed
from decentral.topology.mixing import Row

__all__ = [
    "FINAL_PUSH",
    "SENDER_DIED",
    "AllReduce",
    "Arrival",
    "Block",
    "Collect",
    "Computation",
    "Effect",
    "Exchange",
    "ExchangeMessages",
    "FullGradient",
    "Gather",
    "Gradient",
    "Layout",
    "LossAndGradient",
    "Message",
    "Mix",
    "Now",
    "Payload",
    "Peer",
    "Poll",
    "Post",
    "Push",
    "Receive",
    "RepeatedGradient",
    "Respond",
    "Responder",
    "Send",
    "Ticket",
    "first_tensors",
    "weighted_sum",
]


class Block(NamedTuple):
    """The position of one parameter tensor in the flat vector."""

    name: str
    shape: tuple[int, ...]
    start: int

    def of(self, flat: Tensor) -> Tensor:
        """Return this block of `flat: (d,)`, as a view with the parameter's shape."""
        return flat[self.start : self.start + torch.Size(self.shape).numel()].view(self.shape)


Layout = Sequence[Block]
"""The parameter tensors of the model, in their order in the flat vector."""


def split_vector(x: Tensor, layout: Layout) -> dict[str, Tensor]:
    """Return the parameter tensors in `x: (d,)` by name, as views."""
    return {block.name: block.of(x) for block in layout}


@dataclass(slots=True)
class Peer:
    """A node's view of the run, with the operations that a method awaits to compute and communicate.

    Args:
        node: this node's index, 0..nodes-1.
        nodes: number of nodes.
        rows: returns this node's row of the mixing matrix for a turn of the graph schedule.
        layout: position of each parameter tensor in the flat vector.
        seed: the run's seed, from which `generator` derives this node's seeds.
        round: the current round; in an asynchronous run, the node's own step.
        static: True if the row is known to be the same in every turn.
        samples: this node's number of training samples, divided by the mean over all nodes.
        compute_norm: returns `||x||` of `x: (d,)` as `()`. If the node's model is sharded, the norm covers all shards,
            and all ranks of the node must call it.
        survives: True if the run continues when nodes fail.
        lost: evicted neighbors. If a neighbor fails during an exchange, the result omits it, and so does `row` from
            then on.
        absent: number of nodes that are not currently training with this one: vacant, failed, or cut off by a network
            partition.
        bridges: weights of the links that replace lost ones under `transport.heal`, by the node at the other end. `row`
            includes them. If such a link ends, its node is added to `lost`.
        meter: measures the distance to the neighbors, for `decentral.stats`. It observes exchanges of `state.x`
            automatically; a method that sends something else may report to it.
        processor: the CPU on which the node answers messages in the background; see `respond`.
        written: records the parts of `state.x` that a step has changed. A method may use it so that the node's other
            ranks copy only these parts.
        before_update: a callback for methods that mix before or after their local step. Call it right before that step,
            so that spike detection checks only the step.
        after_update: the matching callback, to call right after the local step.
        resets: which parameters the user's loop or a sparsity rule has reset; see `follows_resets` of `Algorithm`.
        mixes_in_pieces: whether the model is mixed piece by piece. If so, a `Mix` may carry work for each piece.
        max_over_ranks: returns the maximum of a value over this node's ranks; all of them must call it.
        pop_scaled_gradient: returns this step's gradient, once, if the loop has scaled it; see `follows_clipping`.
        has_trained: returns whether the user's optimizer has the state of earlier steps, as after a script's resume.
        has_same_data: whether all nodes are known to draw from the same data, so that fast nodes may count more.
        announce: reports a choice that all nodes make to the user, once per job; it takes an event name, a line of
            text, and the choice as numbers by keyword.
    """

    node: int
    nodes: int
    rows: Callable[[int], Row]
    layout: Layout = ()
    seed: int = 0
    round: int = 0
    static: bool = False
    samples: float = 1.0
    compute_norm: Callable[..., Tensor] = torch.linalg.vector_norm
    survives: bool = False
    lost: Collection[int] = ()
    meter: DistanceMeter = field(default_factory=DistanceMeter)
    bridges: Mapping[int, float] = field(default_factory=dict)
    processor: Processor = field(default_factory=Processor)
    absent: int = 0
    written: WrittenParts = field(default_factory=WrittenParts)
    before_update: Callable[[], None] = field(default=lambda: None, repr=False, compare=False)
    after_update: Callable[[], None] = field(default=lambda: None, repr=False, compare=False)
    resets: ResetLog = field(default_factory=ResetLog, repr=False, compare=False)
    max_over_ranks: Callable[[float], float] = field(default=float, repr=False, compare=False)
    pop_scaled_gradient: Callable[[], ScaledGradient | None] = field(default=lambda: None, repr=False, compare=False)
    announce: Callable[..., None] = field(default=lambda *_, **__: None, repr=False, compare=False)
    mixes_in_pieces: bool = False
    has_trained: Callable[[], bool] = field(default=bool, repr=False, compare=False)
    has_same_data: bool = False

    def row(self, turn: int | None = None) -> Row:
        """Return this node's row of the mixing matrix for a turn of the graph schedule, by default the current one.

        The row omits evicted neighbors, and includes the links that replace them (`bridges`).
        """
        row = self.rows(self.round if turn is None else turn)
        return row.without(self.lost).with_links(self.bridges) if self.lost else row

    def generator(self, purpose: str) -> torch.Generator:
        """Create a random generator seeded by (seed, node, purpose), so the same purpose gives the same sequence."""
        return torch.Generator().manual_seed(derive_seed(self.seed, self.node, purpose))

    async def gradient(self, at: Tensor, *, again: bool = False) -> LossAndGradient:
        """Return the loss `()` and flat gradient `(d,)` of the node's next minibatch at `at: (d,)`.

        Args:
            again: use the last minibatch of this step once more.
        """
        return await (RepeatedGradient(at) if again else Gradient(at))

    async def full_gradient(self, at: Tensor) -> LossAndGradient:
        """Return the mean loss `()` and its gradient `(d,)` over all of the node's samples at `at: (d,)`."""
        return await FullGradient(at)

    async def exchange(self, payload: Payload, turn: int | None = None) -> Mapping[int, Payload]:
        """Send `payload` to this turn's receivers, and return the payloads of this turn's sources."""
        row = self.row(turn)
        return await Exchange(ExchangeMessages.broadcast(payload, row.to, row.sources))

    async def post(self, payload: Payload, turn: int | None = None) -> Ticket:
        """Start the same exchange as `exchange`; `collect` finishes it."""
        row = self.row(turn)
        return await Post(ExchangeMessages.broadcast(payload, row.to, row.sources))

    async def exchange_each(
        self, payloads: Mapping[int, Payload], turn: int | None = None, *, like: Payload | None = None
    ) -> Mapping[int, Payload]:
        """Send each of this turn's receivers its own payload, and return the payloads of this turn's sources.

        Args:
            payloads: by receiver, with the same shapes and dtypes on all nodes.
            turn: turn of the graph schedule; by default that of the current round.
            like: an example of a payload's shapes and dtypes; required if the node receives and does not send. Like a
                payload, it must not change before the exchange is collected.

        Raises:
            ValueError: `payloads` are not for exactly this turn's receivers, or `like` is missing.
        """
        return await Exchange(self._build_messages(payloads, turn, like))

    async def post_each(
        self, payloads: Mapping[int, Payload], turn: int | None = None, *, like: Payload | None = None
    ) -> Ticket:
        """Start the same exchange as `exchange_each`; `collect` finishes it."""
        return await Post(self._build_messages(payloads, turn, like))

    def _build_messages(
        self, payloads: Mapping[int, Payload], turn: int | None, like: Payload | None
    ) -> ExchangeMessages:
        row = self.row(turn)
        if payloads.keys() != {*row.to}:
            raise ValueError(
                f"node {self.node} has payloads for {sorted(payloads)} and sends to {[*row.to]} in this turn; "
                "required: one payload for each receiver"
            )
        if like is None:
            like = next(iter(payloads.values()), None)
        if like is None and row.sources:
            raise ValueError(
                f"node {self.node} receives from {[*row.sources]} in this turn and sends to nobody, so the shapes of "
                "what it receives are unknown; pass exchange_each or post_each an example as `like`"
            )
        return ExchangeMessages(dict(payloads), row.sources, like or ())

    async def collect(self, ticket: Ticket) -> Mapping[int, Payload]:
        return await Collect(ticket)

    async def all_reduce(self, x: Tensor, among: tuple[int, ...] | None = None, *, of_gradient: bool = False) -> Tensor:
        """Return the mean of `x: (d,)` over all nodes, for centralized baselines; or over the nodes of a group.

        Args:
            of_gradient: True if `x` is computed layer by layer from the last gradient. In virtual time the all-reduce
                then overlaps with the backward pass, as in torch's DDP.
        """
        return await AllReduce(x, among, of_gradient)

    async def gather(self, payload: Payload) -> Mapping[int, Payload]:
        """Return the payloads of all nodes in ascending order of node, for centralized methods that compress."""
        return await Gather(payload)

    async def send(self, to: int, payload: Payload, kinds: tuple[Payload, ...]) -> None:
        """Send a neighbor a message of one of `kinds`, without waiting for its delivery."""
        await Send(to, payload, kinds)

    async def receive(self, kinds: tuple[Payload, ...]) -> Message:
        """Return the next message from any neighbor."""
        message = await Receive(kinds)
        assert message is not None
        return message

    async def receive_if_any(self, kinds: tuple[Payload, ...]) -> Message | None:
        """Return the next message without waiting, or None if there is none."""
        return await Receive(kinds, wait=False)

    async def receive_until(self, until_s: float, kinds: tuple[Payload, ...]) -> Message | None:
        """Return the next message, or None if none arrives before `now` reaches `until_s`; asynchronous only."""
        return await Receive(kinds, until_s=until_s)

    async def respond(self, responder: Responder, *, flush: Callable[[], None] | None = None) -> None:
        """Call a responder's `settle`, then let it answer messages in the background; asynchronous methods only.

        Args:
            flush: brings the model up to date after the node's last step of a segment; see `Respond`.
        """
        await Respond(responder, flush)

    async def push(self, payload: Payload, *, adds: bool = False, last: bool = False) -> None:
        """Send `payload` to all receivers without waiting.

        Args:
            adds: add it to payloads that the neighbor has not polled yet, instead of replacing them.
            last: True if this is the node's final push.
        """
        await Push(dict.fromkeys(self.row().to, payload), payload, FINAL_PUSH if last else self.round, adds)

    async def poll(self, like: Payload, *, wait: bool = False) -> Mapping[int, Arrival]:
        """Return what neighbors pushed since the last poll, by neighbor.

        Args:
            like: an example of the payloads' shapes and dtypes.
            wait: wait until there is a payload.
        """
        return await Poll(like, wait)

    async def now(self) -> float:
        """Return the seconds since the run began, virtual or real; 0 in a simulation without a clock."""
        return await Now()

    async def mix(self, x: Tensor, turn: int | None = None) -> Tensor:
        """Run one gossip step and return `sum_j w_ij x_j` as a new tensor `(d,)`."""
        return self.combine(x, await self.exchange((x,), turn), turn)

    async def mix_(self, x: Tensor, turn: int | None = None) -> Tensor:
        """Run one gossip step `x <- sum_j w_ij x_j` in place; x may move in memory, so old views of it become stale."""
        await Mix(x, self.row(turn))
        return x

    async def mix_with_(self, x: Tensor, row: Row) -> Tensor:
        """Run the gossip step of `mix_` with other weights on the same links."""
        await Mix(x, row)
        return x

    def combine(self, x: Tensor, received: Mapping[int, Payload], turn: int | None = None) -> Tensor:
        """Return `sum_j w_ij x_j` of the node's `x: (d,)` and the first tensor of each received payload."""
        vectors = first_tensors(self.node, x, received)
        return weighted_sum(self.row(turn).weights, vectors, out=torch.empty_like(x))

    def drift(self, x: Tensor, received: Mapping[int, Payload], turn: int | None = None, *, out: Tensor) -> Tensor:
        """Write `sum_j w_ij x_j - x_i`, the change of `x: (d,)` by mixing, into `out: (d,)`, in one memory pass."""
        weights = dict(self.row(turn).weights)
        weights[self.node] -= 1
        return weighted_sum(weights, first_tensors(self.node, x, received), out)


def first_tensors(node: int, own: Tensor, received: Mapping[int, Payload]) -> dict[int, Tensor]:
    """Return the node's own vector and the first tensor of each received payload, by node."""
    return {node: own} | {sender: payload[0] for sender, payload in received.items()}


@lru_cache(maxsize=1 << 12)
def order_terms(*weights: tuple[int, float]) -> tuple[tuple[int, ...], tuple[float, ...]]:
    """Return nodes and weights: the first of the largest magnitude, then the others by node."""
    ordered = sorted(weights)
    ordered.insert(0, ordered.pop(max(range(len(ordered)), key=lambda position: abs(ordered[position][1]))))
    return tuple(node for node, _ in ordered), tuple(weight for _, weight in ordered)


def weighted_sum(weights: Mapping[int, float], vectors: Mapping[int, Tensor], out: Tensor) -> Tensor:
    """Compute `out <- sum_j weights[j] vectors[j]`, in one order, so that every driver gets the same bits.

    The sum is taken over differences from the vector of the largest weight. Where all vectors are equal, weights that
    sum to 1 therefore give that number to the bit, and weights that sum to 0 give 0.

    All vectors are `(d,)`; `out` may be one of them.
    """
    if out.is_meta:  # a dry run has no values to sum
        return out
    nodes, factors = order_terms(*weights.items())
    once_warm(sum_into)(out, factors, [vectors[j] for j in nodes])
    return out
