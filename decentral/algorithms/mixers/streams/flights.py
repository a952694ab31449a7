"""One node's part in the average of a fragment on a fixed schedule: two exchanges, each collected some turns later.

If the run survives failures, a node may miss a mean, and then has another reference than the others. So each offer has
a stamp, the number of the booking that changed its reference last. The owner averages the offers with its own stamp,
and sends the other members its reference, exactly, in a third exchange.
"""

from dataclasses import dataclass, field

import torch
from torch import Tensor

from decentral.algorithms.mixers.streams.fixed_schedule import Booking
from decentral.algorithms.mixers.streams.outer_momentum import OuterMomentum
from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.compression.fusion.fused_pass import FusedPass, Vector, begin_pass
from decentral.compression.stream_code_table import CODES
from decentral.interface.peer import Exchange, ExchangeMessages, Payload, Peer, Post, Ticket

NO_MESSAGES = Exchange(ExchangeMessages({}, (), ()))
"""Takes the place of an exchange in which the node has no part, since all nodes must count the same exchanges."""


@dataclass(slots=True)
class Flight:
    """A fragment in flight at a node."""

    partners: list[int]  # the others, at the owner; else the owner. Only those whose link has lasted since the offer
    ticket: Ticket
    offer: Tensor  # q: (n,) at the owner, else packed
    leap: Tensor | None  # (n,) the outer step
    mean: Tensor | None = None  # m at the owner, packed
    change: Tensor | None = None  # (n,) by averaging, at the owner
    strayed: list[int] = field(default_factory=list)  # the partners that are to get the owner's reference


@dataclass(slots=True)
class StreamReference:
    values: Tensor  # (d,) r
    stamps: list[int]  # by fragment


@dataclass(slots=True)
class ScheduledState:
    momentum: OuterMomentum | None
    references: dict[int, StreamReference]  # by stream, below 16 bits
    flights: dict[int, Flight] = field(default_factory=dict)  # by the number of their booking
    next_turn: int = 0


class Averaging:
    """The stages of one booking at a node."""

    def __init__(self, state: ScheduledState, booking: Booking, options: StreamMixer, peer: Peer) -> None:
        self._state = state
        self._booking = booking
        self._options = options
        self._peer = peer
        self._bits = options.streams[booking.stream].bits
        self._is_owner = booking.owner == peer.node
        self._size = booking.part.stop - booking.part.start
        reference = state.references.get(booking.stream)
        self._reference = None if reference is None else reference.values[booking.part]
        self._stamps = [] if reference is None else reference.stamps
        self._has_stamps = peer.survives and reference is not None

    async def offer(self, x: Tensor, members: tuple[int, ...]) -> None:
        """Take the snapshot of `x: (d,)` and the outer step, and send their sum to the owner."""
        booking = self._booking
        peer = self._peer
        linked = members if self._is_owner else (booking.owner,)
        partners = [j for j in linked if j != peer.node and j not in peer.lost]
        payload = self._build_payload(x, self._stamps[booking.fragment] if self._stamps else 0)
        snapshot = x[booking.part]
        fused = self._begin_pass(snapshot)
        values: Vector = snapshot
        leap = None
        if self._state.momentum is not None:
            leap = torch.empty_like(snapshot)
            fused.scale(leap, snapshot)
            values = self._state.momentum.step(fused, booking.part, leap, self._options)
        if self._is_owner:
            offer = torch.empty_like(snapshot)
            fused.scale(offer, values)
            if self._reference is not None:
                fused.add_(offer, self._reference, -1.0)
            messages = ExchangeMessages({}, tuple(partners), payload)
        else:
            offer = payload[0]
            fused.encode(self._bits, offer, values, self._reference)
            messages = ExchangeMessages.broadcast(payload, tuple(partners), ())
        fused.run()
        ticket = await Post(messages)
        self._state.flights[booking.number] = Flight(partners, ticket, offer, leap)

    def _begin_pass(self, like: Tensor) -> FusedPass:
        return begin_pass(like, torch.get_num_threads())  # the training waits meanwhile, so its cores are free

    def _build_payload(self, like: Tensor, stamp: int) -> Payload:
        packed = like.new_zeros(CODES[self._bits].count_bytes(self._size), dtype=torch.uint8)
        return (packed, _to_tensor(stamp)) if self._has_stamps else (packed,)

    async def reply(self, flight: Flight) -> None:
        """Send the mean of the offers to the members, or begin to receive it."""
        received = await self._peer.collect(flight.ticket)
        if not self._is_owner:
            like = self._build_payload(flight.offer, 0)
            flight.ticket = await Post(ExchangeMessages({}, tuple(flight.partners), like))
            return
        flight.partners = [j for j in flight.partners if j in received and j not in self._peer.lost]
        if self._has_stamps:
            self._find_strayed(flight, {j: int(received[j][1]) for j in flight.partners})
        payload = self._build_payload(flight.offer, 1)  # in a reply, 0 says that the owner's reference follows
        if flight.partners:
            self._average(flight, [received[j][0] for j in flight.partners if j not in flight.strayed], payload[0])
        to = {j: (payload[0], _to_tensor(0)) if j in flight.strayed else payload for j in flight.partners}
        flight.ticket = await Post(ExchangeMessages(to, (), payload))

    def _find_strayed(self, flight: Flight, stamps: dict[int, int]) -> None:
        own = self._stamps[self._booking.fragment]
        flight.strayed = [j for j, stamp in stamps.items() if stamp != own]
        if any(stamp > own for stamp in stamps.values()):  # an old reference is far from the models
            assert self._reference is not None
            self._reference.add_(flight.offer)
            flight.offer.zero_()
            flight.strayed = [*stamps]

    def _average(self, flight: Flight, offers: list[Tensor], mean: Tensor) -> None:
        total = flight.offer
        bits = self._bits
        fused = self._begin_pass(total)
        fused.add_decoded_(total, bits, offers)
        fused.scale(total, total, 1 / (1 + len(offers)))
        fused.encode(bits, mean, total)
        fused.zero_(total)
        fused.add_differences_(total, bits, mean, offers, -1.0)
        fused.run()
        flight.mean = mean
        flight.change = total

    async def land(self, flight: Flight, x: Tensor) -> Exchange:
        """Add the changes to `x: (d,)`; return the exchange of references that must follow if nodes can fail."""
        booking = self._booking
        received = await self._peer.collect(flight.ticket)
        reply = received.get(booking.owner) if flight.partners else None
        has_strayed = reply is not None and self._has_stamps and not reply[1]
        fragment = x[booking.part]
        bits = self._bits
        momentum = self._state.momentum
        fused = self._begin_pass(fragment)
        change: Vector | None = flight.change
        if reply is not None and not has_strayed:
            flight.mean = reply[0]
            change = fused.create_temporary()
            fused.add_differences_(change, bits, flight.mean, [flight.offer])
        if momentum is not None and change is not None:
            momentum.follow(fused, booking.stream, booking.part, change, self._options, has_stepped=True)
        with self._peer.written.record(x, [booking.part]):
            for term in (flight.leap, change):
                if term is not None:
                    fused.add_(fragment, term)
            if self._reference is not None and flight.mean is not None:
                fused.add_decoded_(self._reference, bits, [flight.mean])
                self._stamps[booking.fragment] = booking.number
            fused.run()
        if self._reference is None:
            return NO_MESSAGES
        strayed = tuple(j for j in flight.strayed if j in flight.partners)
        return Exchange(ExchangeMessages.broadcast((self._reference,), strayed, (booking.owner,) * has_strayed))

    def take_reference(self, payload: Payload) -> None:
        """Replace the fragment's reference by the owner's."""
        assert self._reference is not None
        self._reference.copy_(payload[0])
        self._stamps[self._booking.fragment] = self._booking.number


def _to_tensor(stamp: int) -> Tensor:
    return torch.tensor([stamp], device="cpu")  # the host reads it, also in a dry run
