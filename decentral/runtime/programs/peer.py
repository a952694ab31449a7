"""The calls with which one node of a program gossips any tensors.

A receiver knows nothing of the sender's shapes before a call. So a label of fixed size, which describes the call, is
sent just ahead of the numbers. The receiver compares it with the label of its own call before it reads the numbers.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from math import inf
from typing import Any, Generic, NamedTuple

import torch
from torch import Tensor

from decentral.algorithms.compressed.public_copy import EdgeCopies, build_contractive_compressor
from decentral.algorithms.sixteen_bits import round_vector
from decentral.compression import Compressor, Space
from decentral.errors import ConfigError
from decentral.interface.peer import Payload, Peer, Ticket
from decentral.runtime.programs.network import Network
from decentral.runtime.programs.values import Parts, V, read_label, write_label
from decentral.seeding import derive_seed
from decentral.topology.schedule import CACHED_MATRICES

MAX_PENDING = 32
"""Calls that may be under way, each of which takes room in a socket's buffer; one more finishes the oldest first."""


class Pending(Generic[V]):
    """A call whose messages are under way."""

    def __init__(self, finish: Callable[[], Awaitable[V]], key: object) -> None:
        self.finish: Callable[[], Awaitable[V]] | None = finish  # None once the result is known
        self.key = key  # the description of the call, under which its compression keeps its state

    async def wait(self) -> V:
        """Return the result, once the neighbors' messages have come."""
        if self.finish is not None:
            self._result = await self.finish()
            self.finish = None
        return self._result


class _ExchangeState(NamedTuple):
    """What `exchange` remembers of a call with compression. A link may be used in one direction only."""

    compressor: Compressor
    sent: EdgeCopies  # what the receivers know of this node's value
    received: EdgeCopies  # what this node knows of the senders' values


class ProgramPeer:
    """One node's handle in `decentral.run_program`. All nodes must await the same methods in the same order.

    A `value` is a tensor, or nested lists, tuples and dicts of tensors, with the same shapes and dtypes on all nodes.
    Results are new tensors that do not require gradients.

    A `name` identifies a quantity across calls. On a time-varying graph, the k-th call with a name uses turn k of the
    graph schedule. Error feedback and `track` keep their state per name.

    Attributes:
        node: this node's index, from 0 to `nodes - 1`.
        nodes: the number of nodes.
    """

    def __init__(self, network: Network, node: int) -> None:
        self.node = node
        self.nodes = network.topology.nodes
        self._network = network
        rows = lru_cache(CACHED_MATRICES)(partial(network.topology.row, node))
        is_static = network.topology.schedule.period == 1
        self._peer = Peer(node, self.nodes, (lambda _: rows(0)) if is_static else rows, static=is_static)
        self._turns = Counter[str]()  # calls so far, by name
        self._seeds = lru_cache(None)(partial(derive_seed, network.seed, -1))
        self._states: dict[object, Any] = {}  # what compression and tracking remember, by call
        self._pending: list[Pending[Any]] = []
        self.records: dict[str, list[Tensor]] = defaultdict(list)

    def weights(self, turn: int = 0) -> dict[int, float]:
        """Return this node's mixing weights in a turn, keyed by sending node and including its own weight."""
        return dict(self._peer.row(turn).weights)

    def generator(self, purpose: str = "", *, common: bool = False) -> torch.Generator:
        """Create a random generator from the seed and `purpose`. With `common`, it is identical on all nodes."""
        return torch.Generator().manual_seed(derive_seed(self._network.seed, -1 if common else self.node, purpose))

    def record(self, **values: Tensor | float) -> None:
        """Append numbers or tensors to this node's records, by name. All values of a name must have the same shape."""
        for name, value in values.items():
            tensor = value if isinstance(value, Tensor) else torch.tensor(value, dtype=torch.float64, device="cpu")
            if (earlier := self.records[name]) and earlier[0].shape != tensor.shape:
                shapes = f"{tuple(tensor.shape)} after {tuple(earlier[0].shape)}"
                raise ConfigError(f"found the shape {shapes} in the record {name!r}; use another name for it")
            earlier.append(tensor.detach().to("cpu", copy=True))

    async def mix(self, value: V, name: str = "") -> V:
        """Run one gossip step: return `sum_j w_ij value_j` over this node and the nodes that it receives from."""
        return await (await self.start_mix(value, name)).wait()

    async def exchange(self, value: V, name: str = "") -> dict[int, V]:
        """Send a value to the neighbors, and return their values by node. With compression, these are estimates."""
        return await (await self.start_exchange(value, name)).wait()

    async def start_mix(self, value: V, name: str = "") -> Pending[V]:
        """Start `mix` without blocking. The caller may modify `value` immediately."""
        return await self._start_mix("mix", Parts(value), name)

    async def _start_mix(self, verb: str, parts: Parts[V], name: str) -> Pending[V]:
        x = parts.flatten(None if self._network.compression.name == "none" else torch.float32)
        peer, call = await self._begin(verb, parts, name)
        if call in self._states:
            mixer, state = self._states[call]
        else:
            mixer = self._network.build_mixer(Space.of(x, peer.layout))
            state = mixer.init(x, peer)
            if mixer.has_memory:
                self._states[call] = mixer, state
        label = await peer.post((write_label(call, x.device),))
        started = await mixer.start(state, x, peer, peer.round)

        async def finish() -> V:
            await self._check_label(label, call)
            received = await mixer.wait(state, x, started, peer, peer.round)
            await mixer.apply_(state, x, received, peer, peer.round)
            return parts.unflatten(x)

        pending = Pending(finish, call)
        self._pending.append(pending)
        return pending

    async def start_exchange(self, value: V, name: str = "") -> Pending[dict[int, V]]:
        """Start `exchange` without blocking. The caller may modify `value` immediately."""
        parts = Parts(value)
        compression = self._network.compression.name
        x = None if compression == "none" else parts.flatten(torch.float32)
        peer, call = await self._begin("exchange", parts, name)
        label = await peer.post((write_label(call, parts.device),))
        if x is None:
            ticket = await peer.post(tuple(tensor.clone() for tensor in parts.tensors.values()))
        elif not self._network.has_copies:
            ticket = await peer.post((round_vector(x, compression),))
        else:
            if call not in self._states:
                compressor = build_contractive_compressor(self._network.compression, x, peer)
                build_copies = partial(EdgeCopies.of, torch.zeros_like(x), compressor, peer)
                self._states[call] = _ExchangeState(compressor, build_copies(), build_copies())
            compressor, sent, _ = self._states[call]
            ticket = await peer.post_each(sent.encode_messages(x, compressor, peer), like=(sent.packed,))

        async def finish() -> dict[int, V]:
            await self._check_label(label, call)
            received = await peer.collect(ticket)
            if x is None:
                return {j: parts.rebuild(map(Tensor.clone, payload)) for j, payload in received.items()}
            vectors = self._decode(received, peer, call) if self._network.has_copies else received
            return {j: parts.unflatten(vector.clone()) for j, (vector,) in vectors.items()}

        pending = Pending(finish, call)
        self._pending.append(pending)
        return pending

    def _decode(self, received: Mapping[int, Payload], peer: Peer, call: str) -> dict[int, Payload]:
        """Add received differences to the public copies of their senders, and return these copies by sender."""
        compressor, _, copies = self._states[call]
        for sender in received.keys() - copies.theirs.keys():
            copies.theirs[sender] = copies.start.clone()
        copies.receive(received, compressor, peer)
        return {sender: (copies.theirs[sender],) for sender in received}

    async def track(self, value: V, name: str = "") -> V:
        """Track the mean of a changing value, with one gossip step per call: `d <- mix(d + value - last value)`.

        The mean of all nodes' results equals the mean of their values. On a column-stochastic graph, the results only
        converge to that mean.
        """
        parts = Parts(value)
        x = parts.flatten(torch.float32)
        key = ("track", name, parts.description)
        offset, weight = self._states.get(key, (0.0, x.new_ones(1)))  # the last result minus the last value
        needs_push_sum = self._network.topology.schedule.kind == "column-stochastic"
        summed = Parts([x + offset, weight] if needs_push_sum else [x + offset])
        summed.description = parts.description  # errors name the caller's value
        pending = await self._start_mix("track", summed, name)
        mixed = await pending.wait()
        tracked = mixed[0]
        if needs_push_sum:
            weight = mixed[1]
        self._states[key] = tracked - x, weight
        return parts.unflatten(tracked / weight if needs_push_sum else tracked)

    async def agree(self, value: V, tolerance: float | None = None) -> V:
        """Return the mean over all nodes, by repeated uncompressed gossip. Its last bits differ between nodes.

        Args:
            tolerance: the allowed error, relative to the largest element. Default: 1e-12 for float64, otherwise 1e-6.
        """
        parts = Parts(value)
        x = parts.flatten(torch.float32)
        x = torch.cat([x, x.new_ones(1)])  # the weight of push-sum, which stays 1 on other graphs
        if tolerance is None:
            tolerance = 1e-12 if x.dtype == torch.float64 else 1e-6
        for turn in range(self._network.count_mixings(tolerance)):
            received = await self._exchange_at(turn, (x,), f"agree to {tolerance:g} on {parts.description}")
            x = self._peer.combine(x, received, turn)
        return parts.unflatten(x[:-1] / x[-1])

    async def gather(self, value: V) -> list[V]:
        """Return the exact values of all nodes, like an all-gather. Neighbors relay them without compression."""
        parts = Parts(value)
        tables = [tensor.expand(self.nodes, *tensor.shape).contiguous().clone() for tensor in parts.tensors.values()]
        # Each table has a row for each node; `is_known` says which rows hold that node's value already.
        is_known = torch.arange(self.nodes, device=parts.device) == self.node
        for turn in range(self._network.relay_turns):
            received = await self._exchange_at(turn, (is_known, *tables), f"gather of {parts.description}")
            for sender_knows, *their_tables in received.values():
                for table, their_table in zip(tables, their_tables, strict=True):
                    table[sender_knows] = their_table[sender_knows]
                is_known = is_known | sender_knows
        return [parts.rebuild(table[node] for table in tables) for node in range(self.nodes)]

    async def finish(self) -> None:
        """Wait for all pending calls."""
        for pending in self._pending:
            await pending.wait()

    async def _exchange_at(self, turn: int, payload: Payload, call: str) -> Mapping[int, Payload]:
        """Exchange a payload over the links of a turn, without compression; return the neighbors' payloads."""
        if turn >= (self._network.topology.schedule.period or inf):  # all links have carried the label
            return await self._peer.collect(await self._peer.post(payload, turn))
        label = await self._peer.post((write_label(call, payload[0].device),), turn)
        ticket = await self._peer.post(payload, turn)
        await self._check_label(label, call)
        return await self._peer.collect(ticket)

    async def _begin(self, verb: str, parts: Parts[Any], name: str) -> tuple[Peer, str]:
        """Begin a call: finish the earlier calls that are too old, or whose public copies this call needs.

        Returns:
            A `Peer` for the call's turn of the graph, and the call's description.
        """
        action = f"{verb} {name!r}" if name else verb
        call = f"{action} of {parts.description}"
        self._pending = [pending for pending in self._pending if pending.finish]
        for age, pending in enumerate(reversed(self._pending), 1):
            if age >= MAX_PENDING or (pending.key == call and self._network.has_copies):
                await pending.wait()
        turn = self._turns[name]
        self._turns[name] += 1
        return replace(self._peer, layout=parts.layout, seed=self._seeds(name), round=turn), call

    async def _check_label(self, ticket: Ticket, call: str) -> None:
        """Collect the neighbors' labels; raise ConfigError if a neighbor makes another call than this node."""
        received = await self._peer.collect(ticket)
        for sender, (label,) in received.items():
            own_label = write_label(call, label.device)
            if not torch.equal(label, own_label):
                here = read_label(own_label)
                there = read_label(label)
                raise ConfigError(
                    f"node {self.node} calls {here}, and node {sender} {there}; all nodes must make the same calls in "
                    "the same order, with the same keys, shapes and dtypes"
                )
