"""One node's gossip of any tensors.

Nothing is known of the shapes before a call. So a label of fixed size, which describes the call, travels just ahead of
its numbers, and the receiver compares it with its own before it reads them.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from math import inf
from typing import Any, Generic

import torch
from torch import Tensor

from decentral.algorithms.compressed.public_copy import EdgeCopies, build_contractive_compressor
from decentral.algorithms.sixteen_bits import round_vector
from decentral.compression import Space
from decentral.errors import ConfigError
from decentral.interface.peer import Payload, Peer, Ticket
from decentral.runtime.programs.network import Network
from decentral.runtime.programs.values import Parts, V, write_label
from decentral.seeding import derive_seed
from decentral.topology.schedule import CACHED_MATRICES

MOST_PENDING = 32  # calls under way, beyond which the oldest is finished first: each takes room in a socket's buffer


class Pending(Generic[V]):
    """A call whose messages are under way."""

    def __init__(self, finish: Callable[[], Awaitable[V]], key: object) -> None:
        self.finish: Callable[[], Awaitable[V]] | None = finish  # None when it is done
        self.key = key  # of the state that it uses

    async def wait(self) -> V:
        """Return the result, once the neighbors' messages have come."""
        if self.finish is not None:
            self._result = await self.finish()
            self.finish = None
        return self._result


class ProgramPeer:
    """A node of `decentral.run_program`. All nodes must await the same methods in the same order.

    A value is a tensor, or lists, tuples and dicts of tensors, with the same shapes and dtypes at all nodes. Results
    are new tensors without gradients.

    A `name` tells quantities apart. The k-th call with a name takes turn k of a graph that changes, and error feedback
    and tracking remember each name's last values.

    Attributes:
        node: this node's number, 0..nodes-1.
        nodes: number of nodes.
    """

    def __init__(self, network: Network, node: int) -> None:
        self.node = node
        self.nodes = network.topology.nodes
        self._network = network
        rows = lru_cache(CACHED_MATRICES)(partial(network.topology.row, node))
        is_static = network.topology.schedule.period == 1
        self._peer = Peer(node, self.nodes, (lambda _: rows(0)) if is_static else rows, static=is_static)
        self._turns = Counter[str]()
        self._seeds = lru_cache(None)(partial(derive_seed, network.seed, -1))
        self._states: dict[object, Any] = {}
        self._pending: list[Pending[Any]] = []
        self.records: dict[str, list[Tensor]] = defaultdict(list)

    def weights(self, turn: int = 0) -> dict[int, float]:
        """Return this node's mixing weights in a turn, by the node that it receives from; its own is among them."""
        return dict(self._peer.row(turn).weights)

    def generator(self, purpose: str = "", *, common: bool = False) -> torch.Generator:
        """Create a random generator from the seed and a purpose; with `common`, all nodes get the same numbers."""
        return torch.Generator().manual_seed(derive_seed(self._network.seed, -1 if common else self.node, purpose))

    def record(self, **values: Tensor | float) -> None:
        """Append numbers or tensors to this node's records of these names; a name keeps its shape."""
        for name, value in values.items():
            tensor = value if isinstance(value, Tensor) else torch.tensor(value, dtype=torch.float64)
            if (earlier := self.records[name]) and earlier[0].shape != tensor.shape:
                shapes = f"{tuple(tensor.shape)} after {tuple(earlier[0].shape)}"
                raise ConfigError(f"found the shape {shapes} in the record {name!r}; use another name for it")
            earlier.append(tensor.detach().to("cpu", copy=True))

    async def mix(self, value: V, name: str = "") -> V:
        """Take one gossip step: return `sum_j w_ij value_j` over this node and those that it receives from."""
        return await (await self.start_mix(value, name)).wait()

    async def exchange(self, value: V, name: str = "") -> dict[int, V]:
        """Send a value to the neighbors; return theirs by node, or with compression what this node knows of them."""
        return await (await self.start_exchange(value, name)).wait()

    async def start_mix(self, value: V, name: str = "") -> Pending[V]:
        """Start `mix` without waiting for any neighbor; the value may change at once."""
        return await self._start_mix("mix", Parts(value), name)

    async def _start_mix(self, verb: str, parts: Parts[V], name: str) -> Pending[V]:
        x = parts.flatten(None if self._network.compression.name == "none" else torch.float32)
        peer, call = await self._begin(verb, parts, name)
        if (known := self._states.get(call)) is None:
            mixer = self._network.build_mixer(Space.of(x, peer.layout))
            known = mixer, mixer.init(x, peer)
            if mixer.has_memory:
                self._states[call] = known
        mixer, state = known
        label = await peer.post((write_label(call, x.device),))
        started = await mixer.start(state, x, peer, peer.round)

        async def finish() -> V:
            await self._check_label(label, call)
            await mixer.apply_(state, x, await mixer.wait(state, x, started, peer, peer.round), peer, peer.round)
            return parts.unflatten(x)

        self._pending.append(pending := Pending(finish, call))
        return pending

    async def start_exchange(self, value: V, name: str = "") -> Pending[dict[int, V]]:
        """Start `exchange` without waiting for any neighbor; the value may change at once."""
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
                copies = partial(EdgeCopies.of, torch.zeros_like(x), compressor, peer)
                self._states[call] = compressor, copies(), copies()  # a link may be used in one direction only
            compressor, sent, _ = self._states[call]
            ticket = await peer.post_each(sent.encode_messages(x, compressor, peer), like=(sent.packed,))

        async def finish() -> dict[int, V]:
            await self._check_label(label, call)
            received = await peer.collect(ticket)
            if x is None:
                return {j: parts.rebuild(map(Tensor.clone, payload)) for j, payload in received.items()}
            vectors = self._decode(received, peer, call) if self._network.has_copies else received
            return {j: parts.unflatten(vector.clone()) for j, (vector,) in vectors.items()}

        self._pending.append(pending := Pending(finish, call))
        return pending

    def _decode(self, received: Mapping[int, Payload], peer: Peer, call: str) -> dict[int, Payload]:
        compressor, _, copies = self._states[call]
        for sender in received.keys() - copies.theirs.keys():
            copies.theirs[sender] = copies.start.clone()
        copies.receive(received, compressor, peer)
        return {sender: (copies.theirs[sender],) for sender in received}

    async def track(self, value: V, name: str = "") -> V:
        """Follow the mean of a value that changes, by one gossip step a call: `d <- mix(d + value - last value)`.

        The results of all nodes have the mean of their values; on a column-stochastic graph they only tend to it.
        """
        parts = Parts(value)
        x = parts.flatten(torch.float32)
        key = ("track", name, parts.description)
        offset, weight = self._states.get(key, (0.0, x.new_ones(1)))
        needs_push_sum = self._network.topology.schedule.kind == "column-stochastic"
        summed = Parts([x + offset, weight] if needs_push_sum else [x + offset])
        summed.description = parts.description
        tracked, *weights = await (await self._start_mix("track", summed, name)).wait()
        self._states[key] = tracked - x, weights[0] if weights else weight
        return parts.unflatten(tracked / weights[0] if weights else tracked)

    async def agree(self, value: V, tolerance: float | None = None) -> V:
        """Return the mean over all nodes, by repeated gossip without compression; its last bits differ by node.

        Args:
            tolerance: of the error, relative to the largest number; by default 1e-12 for float64, and else 1e-6.
        """
        parts = Parts(value)
        x = parts.flatten(torch.float32)
        x = torch.cat([x, x.new_ones(1)])  # the weight of push-sum, which stays 1 on other graphs
        tolerance = (1e-12 if x.dtype == torch.float64 else 1e-6) if tolerance is None else tolerance
        for turn in range(self._network.count_mixings(tolerance)):
            received = await self._exchange_at(turn, (x,), f"agree to {tolerance:g} on {parts.description}")
            x = self._peer.combine(x, received, turn)
        return parts.unflatten(x[:-1] / x[-1])

    async def gather(self, value: V) -> list[V]:
        """Return the values of all nodes, to the bit. Neighbors relay a table of them, without compression."""
        parts = Parts(value)
        tables = [tensor.expand(self.nodes, *tensor.shape).contiguous().clone() for tensor in parts.tensors.values()]
        is_known = torch.arange(self.nodes, device=parts.device) == self.node
        for turn in range(self._network.relay_turns):
            received = await self._exchange_at(turn, (is_known, *tables), f"gather of {parts.description}")
            for has, *theirs in received.values():
                for table, their_table in zip(tables, theirs, strict=True):
                    table[has] = their_table[has]
                is_known = is_known | has
        return [parts.rebuild(table[node] for table in tables) for node in range(self.nodes)]

    async def finish(self) -> None:
        """Wait for all calls that are under way."""
        for pending in self._pending:
            await pending.wait()

    async def _exchange_at(self, turn: int, payload: Payload, call: str) -> Mapping[int, Payload]:
        if turn >= (self._network.topology.schedule.period or inf):  # all links have carried the label
            return await self._peer.collect(await self._peer.post(payload, turn))
        label = await self._peer.post((write_label(call, payload[0].device),), turn)
        ticket = await self._peer.post(payload, turn)
        await self._check_label(label, call)
        return await self._peer.collect(ticket)

    async def _begin(self, verb: str, parts: Parts[Any], name: str) -> tuple[Peer, str]:
        """Make room for a call; return the peer of its turn, and its description."""
        call = f"{verb}{name and f' {name!r}'} of {parts.description}"
        self._pending = [pending for pending in self._pending if pending.finish]
        for age, pending in enumerate(reversed(self._pending), 1):
            if age >= MOST_PENDING or (pending.key == call and self._network.has_copies):
                await pending.wait()
        self._turns[name] += 1
        return replace(self._peer, layout=parts.layout, seed=self._seeds(name), round=self._turns[name] - 1), call

    async def _check_label(self, ticket: Ticket, call: str) -> None:
        for sender, (label,) in (await self._peer.collect(ticket)).items():
            if not torch.equal(label, own := write_label(call, label.device)):
                here, there = (bytes(each[4:].tolist()).decode(errors="replace").rstrip() for each in (own, label))
                raise ConfigError(
                    f"node {self.node} calls {here}, and node {sender} {there}; all nodes must make the same calls in "
                    "the same order, with the same keys, shapes and dtypes"
                )
