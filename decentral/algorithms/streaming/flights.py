"""One node's part in the average of a fragment on a fixed schedule. `BatchRunner` calls its three stages.

If the run survives failures, a node may miss a mean. Its reference, the stream's last mean to which differences are
sent, then differs from the others': it has strayed. To detect that, each offer has a stamp, the number of the exchange
that last changed its reference. The owner averages only the offers that have its own stamp. Afterwards it sends its
exact reference to the other members.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from decentral.algorithms.streaming.outer_momentum import OuterMomentum
from decentral.algorithms.streaming.pace_choice import StepTimer
from decentral.algorithms.streaming.pass_schedule import PassPace
from decentral.algorithms.streaming.stream_options import StreamMixer
from decentral.algorithms.streaming.timetable import ScheduledExchange
from decentral.compression.fused_pass import FusedPass, Vector, begin_pass
from decentral.compression.stream_codes import CODES
from decentral.interface.peer import Exchange, ExchangeMessages, Payload, Peer, Ticket
from decentral.interface.resets import ResetPhase
from decentral.primitives.dispatch import runs_on_kernels
from decentral.primitives.flagged_copy import copy_flagged_

NO_MESSAGES = Exchange(ExchangeMessages({}, (), ()))
"""Takes the place of an exchange in which the node has no part, since all nodes must count the same exchanges."""


@dataclass(slots=True)
class Flight:
    """What a node keeps of an exchange between its stages. Checkpoints store these fields by name."""

    partners: list[int]  # the owner's other members, or a member's owner; without those lost since the offer
    ticket: Ticket | None  # of the messages that the next stage collects; only the first flight of a batch has it
    offer: Tensor  # `(n,)` exact numbers at the owner, and the encoded message at a member
    leap: Tensor | None  # (n,) the outer step, if the node takes one and adds it at the end
    mean: Tensor | None = None  # the encoded mean, once the node has it
    change: Tensor | None = None  # (n,) the owner's change by averaging; None at a member
    strayed: list[int] = field(default_factory=list)  # the partners that are to get the owner's reference


@dataclass(slots=True)
class StreamReference:
    """A stream's last mean of each fragment, to which the members send differences."""

    values: Tensor  # (d,)
    stamps: list[int]  # by fragment, the number of the exchange that changed it last


@dataclass(slots=True)
class ScheduledState:
    """The state of the mixer `ScheduledStreams` at one node."""

    momentum: OuterMomentum | None
    references: dict[int, StreamReference]  # by stream; streams of 16 bits have none
    flights: dict[int, Flight] = field(default_factory=dict)  # by the number of their exchange
    next_turn: int = 0  # any other turn means that the node has been left out of some
    pace: PassPace | None = None  # of the next turn; None under `fragments_per_step`
    pace_turn: int = 0  # the turn in which that pace began
    timer: StepTimer | None = None  # until `schedule: auto` has chosen

    @property
    def steps_at_once(self) -> bool:
        """Whether an outer step is added with its offer, which saves the memory of a model.

        With a delay it comes with the average, since a node's own outer step takes it far from the others.
        """
        return self.pace is not None and not self.pace.delay


class Averaging:
    """The stages `offer`, `reply` and `finish` of one exchange. It is built anew for each; `Flight` lasts.

    Args:
        longest: numbers in the longest fragment of the batch, to whose length messages are padded.
    """

    def __init__(
        self, state: ScheduledState, exchange: ScheduledExchange, longest: int, options: StreamMixer, peer: Peer
    ) -> None:
        self._state = state
        self._exchange = exchange
        self._options = options
        self._peer = peer
        self._bits = exchange.bits
        self._is_owner = exchange.owner == peer.node
        self._longest = longest
        reference = state.references.get(exchange.stream)
        self._reference = None if reference is None else reference.values[exchange.part]
        self._stamps = [] if reference is None else reference.stamps
        self._has_stamps = peer.survives and reference is not None

    def offer(self, x: Tensor) -> ExchangeMessages:
        """Take a snapshot of the model `x: (d,)` and the outer step; return the messages that offer the sum."""
        exchange = self._exchange
        peer = self._peer
        linked = self._options.streams[exchange.stream].members if self._is_owner else (exchange.owner,)
        partners = [j for j in linked if j != peer.node and j not in peer.lost]
        payload = self._build_payload(x, self._stamps[exchange.fragment] if self._stamps else 0)
        snapshot = x[exchange.part]
        fused = self._begin_pass(snapshot)
        values: Vector = snapshot
        later_step = None
        if self._state.momentum is not None and exchange.takes_outer_step:
            self._follow_resets(self._state.momentum, snapshot)
            later_step = None if self._state.steps_at_once else torch.empty_like(snapshot)
            outer_step = fused.create_temporary() if later_step is None else later_step
            fused.scale(outer_step, snapshot)
            values = self._state.momentum.step(fused, exchange.part, outer_step, self._options)
            if later_step is None:
                fused.scale(snapshot, values)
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
        self._state.flights[exchange.number] = Flight(partners, None, offer, later_step)
        return messages

    def _follow_resets(self, momentum: OuterMomentum, snapshot: Tensor) -> None:
        """Move the anchor to `snapshot: (n,)` in the parameters that were reset since the fragment's last one."""
        part = self._exchange.part
        rounds = range(momentum.rounds.get(part.start, 0), self._peer.round)
        resets = self._peer.resets.find(rounds, ResetPhase.BEFORE_STEP)
        if resets.flags is not None and runs_on_kernels(snapshot):
            copy_flagged_(momentum.anchor[part], snapshot, resets.flags, resets.bounds, part.start)
        else:
            resets.move_(momentum.anchor[part], snapshot, start=part.start)
        momentum.rounds[part.start] = self._peer.round

    def _begin_pass(self, like: Tensor) -> FusedPass:
        return begin_pass(like, torch.get_num_threads())  # the training waits meanwhile, so its cores are free

    def _build_payload(self, like: Tensor, stamp: int) -> Payload:
        """Return room for a message on the device of `like`, followed by the stamp if the stream needs stamps."""
        part = self._exchange.part
        packed = like.new_empty(CODES[self._bits].count_bytes(self._longest), dtype=torch.uint8)
        if part.stop - part.start < self._longest:
            packed.zero_()
        return (packed, _to_tensor(stamp)) if self._has_stamps else (packed,)

    def reply(self, received: Mapping[int, Payload]) -> ExchangeMessages:
        """At the owner, average the received offers. Return the messages that bring the members the mean."""
        flight = self._state.flights[self._exchange.number]
        if not self._is_owner:
            like = (flight.offer, _to_tensor(0)) if self._has_stamps else (flight.offer,)
            return ExchangeMessages({}, tuple(flight.partners), like)
        flight.partners = [j for j in flight.partners if j in received and j not in self._peer.lost]
        if self._has_stamps:
            self._find_strayed(flight, {j: int(received[j][1]) for j in flight.partners})
        payload = self._build_payload(flight.offer, 1)  # a reply's stamp is 1, or 0 for a member that has strayed
        if flight.partners:
            self._average(flight, [received[j][0] for j in flight.partners if j not in flight.strayed], payload[0])
        replies = {j: (payload[0], _to_tensor(0)) if j in flight.strayed else payload for j in flight.partners}
        return ExchangeMessages(replies, (), payload)

    def _find_strayed(self, flight: Flight, stamps: dict[int, int]) -> None:
        """Note the members whose stamp is not the owner's. If the owner itself has missed a mean, those are all."""
        own_stamp = self._stamps[self._exchange.fragment]
        flight.strayed = [j for j, stamp in stamps.items() if stamp != own_stamp]
        if any(stamp > own_stamp for stamp in stamps.values()):
            # The owner's old reference is far from all models, so its offer becomes the new one.
            assert self._reference is not None
            self._reference.add_(flight.offer)
            flight.offer.zero_()
            flight.strayed = [*stamps]

    def _average(self, flight: Flight, offers: list[Tensor], mean: Tensor) -> None:
        """Encode the mean of all offers into `mean`, and compute the owner's change: minus the members' changes."""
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

    def finish(self, received: Mapping[int, Payload], x: Tensor) -> Exchange:
        """Add the outer step and the change by averaging to the model `x: (d,)`.

        Returns:
            The effect that brings the owner's reference to members that have strayed. Await it if nodes can fail.
        """
        exchange = self._exchange
        flight = self._state.flights.pop(exchange.number)
        reply = received.get(exchange.owner) if flight.partners else None
        has_strayed = reply is not None and self._has_stamps and not reply[1]
        fragment = x[exchange.part]
        bits = self._bits
        momentum = self._state.momentum
        fused = self._begin_pass(fragment)
        change: Vector | None = flight.change
        if reply is not None and not has_strayed:
            flight.mean = reply[0]
            change = fused.create_temporary()
            fused.add_differences_(change, bits, flight.mean, [flight.offer])
        if momentum is not None and change is not None:
            momentum.follow(fused, exchange.stream, exchange.part, change, self._options, has_stepped=True)
        with self._peer.written.record(x, [exchange.part]):
            for term in (flight.leap, change):
                if term is not None:
                    fused.add_(fragment, term)
            if self._reference is not None and flight.mean is not None:
                fused.add_decoded_(self._reference, bits, [flight.mean])
                self._stamps[exchange.fragment] = exchange.number
            fused.run()
        if self._reference is None or not self._has_stamps:
            return NO_MESSAGES
        strayed = tuple(j for j in flight.strayed if j in flight.partners)
        senders = (exchange.owner,) if has_strayed else ()
        return Exchange(ExchangeMessages.broadcast((self._reference,), strayed, senders))

    def replace_reference(self, payload: Payload) -> None:
        """Replace the fragment's reference by the owner's."""
        assert self._reference is not None
        self._reference.copy_(payload[0])
        self._stamps[self._exchange.fragment] = self._exchange.number


def _to_tensor(stamp: int) -> Tensor:
    return torch.tensor([stamp], device="cpu")  # the host reads it, also in a dry run
