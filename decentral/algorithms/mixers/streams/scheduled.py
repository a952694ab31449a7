"""The mixer `ScheduledStreams`: streams on a fixed schedule, in a run with rounds, all in the node's own thread.

`gossip/streaming.py` has the equations. The exchange of a fragment that begins in turn t has three stages:

    t                      each member takes its snapshot and its outer step, and posts its offer to the owner
    t + floor(delay / 2)   the owner collects the offers, and posts their mean
    t + delay              all add their changes

Nothing depends on when a message arrives, so all drivers give the same bits. All streams have one pace, so a node takes
an outer step in the exchanges of each of its streams.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, cached_property, partial
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.mixers.streams.fixed_schedule import FixedSchedule
from decentral.algorithms.mixers.streams.flights import NO_MESSAGES, Averaging, ScheduledState, StreamReference
from decentral.algorithms.mixers.streams.outer_momentum import OuterMomentum
from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.compression.fusion.fused_pass import decode_message
from decentral.compression.stream_code_table import CODES, FULL_BITS
from decentral.config.section import Section
from decentral.errors import ConfigError
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer

MAX_IN_FLIGHT = 128
"""The most fragments in flight in a stream. If nodes share memory, each takes a file and room in a socket's buffer."""
FragmentsPerStep = Annotated[float, Field(ge=1e-6, le=MAX_IN_FLIGHT)]
Delay = Annotated[int, Field(ge=0)]


class FragmentSchedule(Section):
    """A fixed schedule of streams; the options are those of the mixer `scheduled-streams`."""

    fragments_per_step: FragmentsPerStep = 2
    """Fragments that each stream begins in a step."""
    delay: Delay = 4
    """Steps from the snapshot of a fragment to its change."""


@dataclass(frozen=True, kw_only=True)
class ScheduledStreams(StreamMixer):
    """Streams that begin a fixed number of fragments in each step, and apply them a fixed number of steps later."""

    guarantees: ClassVar[Guarantee] = Guarantee.ROUNDS | Guarantee.KEPT_MEAN | Guarantee.SURVIVAL
    limits: ClassVar[Limits] = {Guarantee.NEW_NEIGHBORS: "has a fixed schedule of its streams"}
    sends_whole_model: ClassVar[bool] = False

    fragments_per_step: FragmentsPerStep = 2.0
    """Fragments that each stream begins in a step; 0.25 is one in every fourth step."""
    delay: Delay = 4
    """Steps from the snapshot of a fragment to its change, during which its messages travel."""

    def __post_init__(self) -> None:
        if self.bits == "auto":
            raise ConfigError("found `bits: auto` with a fixed schedule, whose bits cannot follow links; give a number")
        if (in_flight := self.fragments_per_step * (self.delay + 1)) > MAX_IN_FLIGHT:
            raise ConfigError(
                f"found fragments_per_step x (delay + 1) = {in_flight:g} fragments in flight; required: at most "
                f"{MAX_IN_FLIGHT}; begin fewer, with a larger `fragment`"
            )
        object.__setattr__(self, "needs_common_init", self._has_references)

    @cached_property
    def _has_references(self) -> bool:
        if not self.streams:  # the topology is not known yet
            return self.bits not in (None, FULL_BITS)
        return any(stream.bits != FULL_BITS for stream in self.streams)

    @cached_property
    def _find_schedule(self) -> Callable[[int], FixedSchedule]:
        """A cached function that returns the schedule for a model of a given size."""
        options = {"fragment": self.fragment, "per_step": self.fragments_per_step, "delay": self.delay}
        return cache(partial(FixedSchedule, self.streams, **options))  # type: ignore[arg-type]

    def split_model(self, size: int) -> list[slice]:
        return self._find_schedule(size).parts

    def init(self, x: Tensor, peer: Peer) -> ScheduledState:
        fragments = len(self.split_model(len(x)))
        references = {
            index: StreamReference(x.clone(), [-1] * fragments)
            for index, stream in self.find_streams(peer.node).items()
            if stream.has_reference
        }
        return ScheduledState(self._start_momentum(x), references)

    def _start_momentum(self, x: Tensor) -> OuterMomentum | None:
        return OuterMomentum.start_at(x.clone(), self) if self.has_outer_step else None

    async def start(self, state: ScheduledState, x: Tensor, peer: Peer, turn: int) -> None:
        if turn != state.next_turn:  # the node was left out, and may have a neighbor's model now
            for flight in state.flights.values():
                await peer.collect(flight.ticket)
            state.flights.clear()
            state.momentum = self._start_momentum(x)
        state.next_turn = turn + 1
        for exchange in self._find_schedule(len(x)).list_exchanges(turn, peer.node):
            if exchange is None:
                await NO_MESSAGES
            else:
                await Averaging(state, exchange, self, peer).offer(x, self.streams[exchange.stream].members)

    async def apply_(self, state: ScheduledState, x: Tensor, pending: None, peer: Peer, turn: int) -> None:  # noqa: ARG002
        schedule = self._find_schedule(len(x))
        flights = state.flights
        for exchange in schedule.list_exchanges(turn - self.delay // 2, peer.node):
            if exchange is not None and exchange.number in flights:
                await Averaging(state, exchange, self, peer).reply(flights[exchange.number])
            else:
                await NO_MESSAGES
        repairs_references = peer.survives and self._has_references
        for exchange in schedule.list_exchanges(turn - self.delay, peer.node):
            if exchange is not None and exchange.number in flights:
                averaging = Averaging(state, exchange, self, peer)
                repair = await averaging.finish(flights.pop(exchange.number), x)
                if repairs_references:
                    for payload in (await repair).values():
                        averaging.replace_reference(payload)
            elif repairs_references:
                await NO_MESSAGES

    def forget(self, state: ScheduledState, neighbor: int) -> None:
        for flight in state.flights.values():
            flight.partners = [j for j in flight.partners if j != neighbor]

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        if not payload or payload[0].dtype != torch.uint8:
            return payload
        parts = self.split_model(len(x))
        widths = {stream.bits for stream in self.find_streams(peer.node).values()}
        sizes = {part.stop - part.start for part in (parts[0], parts[-1])}
        kinds = [(bits, n) for bits in widths for n in sizes if CODES[bits].count_bytes(n) == len(payload[0])]
        if len(kinds) != 1:  # the length does not tell the code and the size
            return payload
        ((bits, size),) = kinds
        return (decode_message(bits, payload[0], size),)
