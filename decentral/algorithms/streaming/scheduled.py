"""Synchronous streams: fragments are averaged on a fixed sync schedule, and all work runs in the training thread.

See `streaming` for the equations. An exchange of a fragment has three stages. If it begins in turn t:

    t                      each member takes a snapshot, adds its outer step, and sends this offer to the owner
    t + floor(delay / 2)   the owner collects the offers, and sends their mean
    t + delay              all members apply their changes

Nothing depends on when a message arrives, so the simulator and real processes give bitwise identical results. The sync
schedule determines which exchanges begin in each turn. `schedule: auto` replaces it once, after the first steps.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import cache, cached_property, partial
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.streaming.batches import BatchRunner
from decentral.algorithms.streaming.fixed_schedule import FixedSchedule
from decentral.algorithms.streaming.flights import ScheduledState, StreamReference
from decentral.algorithms.streaming.groups import Stream, Width
from decentral.algorithms.streaming.outer_momentum import OuterMomentum
from decentral.algorithms.streaming.pace_choice import WARMUP_STEPS, StepTimer, choose_pace, describe_choice
from decentral.algorithms.streaming.pass_schedule import MAX_IN_FLIGHT, PassPace, PassSchedule, PassTimetable
from decentral.algorithms.streaming.stream_options import StreamMixer
from decentral.algorithms.streaming.timetable import Stage, Timetable
from decentral.compression.fused_pass import decode_message
from decentral.compression.stream_codes import CODES, FULL_BITS
from decentral.config.options import Internal
from decentral.config.section import Section
from decentral.errors import ConfigError
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer
from decentral.primitives.warm_up import prepare_sweeps
from decentral.topology.topology import Topology

FragmentsPerStep = Annotated[float, Field(ge=1e-6, le=MAX_IN_FLIGHT)]
Delay = Annotated[int, Field(ge=0)]


class FragmentSchedule(Section):
    """A sync schedule with a fixed number of fragments per step, as in the mixer `scheduled-streams`."""

    fragments_per_step: FragmentsPerStep = 2
    """Number of fragments that each stream starts to exchange per step. 0.25 means one fragment every fourth step."""
    delay: Delay = 4
    """Number of steps between taking a fragment's snapshot and applying its average. Communication overlaps with these
    steps."""


@dataclass(frozen=True, kw_only=True)
class ScheduledStreams(StreamMixer):
    """Streams that start a fixed number of fragments per step, and apply the averages a fixed number of steps later."""

    guarantees: ClassVar[Guarantee] = Guarantee.ROUNDS | Guarantee.KEPT_MEAN | Guarantee.SURVIVAL
    limits: ClassVar[Limits] = {Guarantee.NEW_NEIGHBORS: "has a fixed sync schedule"}
    sends_whole_model: ClassVar[bool] = False

    fragments_per_step: FragmentsPerStep = 2.0
    """Number of fragments that each stream starts to exchange per step. 0.25 means one fragment every fourth step."""
    delay: Delay = 4
    """Number of steps between taking a fragment's snapshot and applying its average. Communication overlaps with these
    steps."""
    passes: Internal[PassSchedule | Literal["auto"] | None] = None
    """Replaces those two options by a schedule of whole passes, which only `mix_` performs."""

    def __post_init__(self) -> None:
        if self.bits == "auto" and self.passes != "auto":
            raise ConfigError(
                "found `bits: auto` with a fixed sync schedule, whose bits cannot adapt to the links; give a number, "
                "or use `schedule: auto`"
            )
        if isinstance(self.passes, PassSchedule) and self.streams:
            self.passes.check_streams(self.streams)
        if (in_flight := self.fragments_per_step * (self.delay + 1)) > MAX_IN_FLIGHT:
            raise ConfigError(
                f"found fragments_per_step x (delay + 1) = {in_flight:g} fragments in flight; required: at most "
                f"{MAX_IN_FLIGHT}; start fewer fragments, with a larger `fragment`"
            )
        object.__setattr__(self, "needs_common_init", self._has_references)
        if self.passes is not None:
            object.__setattr__(self, "warmup_turns", WARMUP_STEPS if self.passes == "auto" else self.passes.warmup)

    def _build_streams(self, graph: Topology, default_bits: Width) -> tuple[Stream, ...]:
        if self.passes is None:
            return super()._build_streams(graph, default_bits)
        streams = super()._build_streams(graph, "auto")
        if graph.plan is None or self.groups != "cliques":
            return streams
        # A plan has groups within groups, to average more often on fast links. At one pace they would add nothing.
        groups = [{*stream.members} for stream in streams]
        return tuple(stream for stream in streams if not any({*stream.members} < group for group in groups))

    @cached_property
    def _has_references(self) -> bool:
        if not self.streams:  # the topology is not known yet
            return self.bits != FULL_BITS if self.bits else self.passes is not None
        return any(stream.bits != FULL_BITS for stream in self.streams)

    @cached_property
    def _find_timetable(self) -> Callable[[int, PassPace | None, int, bool], Timetable]:
        """`_build_timetable`, with a cache."""
        return cache(self._build_timetable)

    def _build_timetable(self, size: int, pace: PassPace | None, first_turn: int, survives: bool) -> Timetable:
        if pace is None:
            return FixedSchedule(self.streams, size, self.fragment, self.fragments_per_step, self.delay)
        return PassTimetable(self.streams, size, self.fragment, pace, first_turn, survives=survives)

    def _find_given_pace(self, turn: int) -> tuple[PassPace | None, int]:
        """Return the pace of a turn and the turn in which it began, unless `schedule: auto` has chosen another."""
        if isinstance(self.passes, PassSchedule):
            return self.passes.find_pace(turn)
        return None if self.passes is None else PassPace(), 0

    def split_model(self, size: int) -> list[slice]:
        return self._find_timetable(size, *self._find_given_pace(0), False).parts

    def init(self, x: Tensor, peer: Peer) -> ScheduledState:
        prepare_sweeps(x)
        fragments = len(self.split_model(len(x)))
        references = {
            index: StreamReference(x.clone(), [-1] * fragments)
            for index, stream in self.find_streams(peer.node).items()
            if stream.has_reference
        }
        pace, _ = self._find_given_pace(0)
        timer = StepTimer() if self.passes == "auto" else None
        has_grown = pace is not None and peer.has_trained()
        return ScheduledState(self._start_momentum(x, has_grown=has_grown), references, pace=pace, timer=timer)

    def _start_momentum(self, x: Tensor, *, has_grown: bool = False) -> OuterMomentum | None:
        return replace(OuterMomentum.start_at(x.clone(), self), has_grown=has_grown) if self.has_outer_step else None

    async def start(self, state: ScheduledState, x: Tensor, peer: Peer, turn: int) -> None:
        await self._begin_turn(state, x, peer, turn)
        await self._run_stages(state, x, peer, turn, [Stage.OFFER])

    async def apply_(self, state: ScheduledState, x: Tensor, pending: None, peer: Peer, turn: int) -> None:  # noqa: ARG002
        await self._run_stages(state, x, peer, turn, [Stage.REPLY, Stage.FINISH])

    async def mix_(self, state: ScheduledState, x: Tensor, peer: Peer, turn: int) -> None:
        await self._begin_turn(state, x, peer, turn)
        if state.timer is not None:
            await state.timer.begin_pass(peer, x.device)
        await self._run_stages(state, x, peer, turn, [*Stage])
        if isinstance(self.passes, PassSchedule):
            self._set_pace(state, x, peer, *self.passes.find_pace(turn + 1))
        elif state.timer is not None and await state.timer.end_step(peer, x.device):
            times = await state.timer.agree(peer, x.device, self.streams)
            pace = choose_pace(times, self.streams, self.outer_momentum)
            peer.announce("schedule", describe_choice(pace, times, turn + 1), **pace._asdict())
            self._set_pace(state, x, peer, pace, turn + 1)

    async def _begin_turn(self, state: ScheduledState, x: Tensor, peer: Peer, turn: int) -> None:
        if turn != state.next_turn:  # the node was evicted, and may have a neighbor's model now
            for flight in state.flights.values():
                if flight.ticket is not None:
                    await peer.collect(flight.ticket)
            state.flights.clear()
            state.momentum = self._start_momentum(x)
            if isinstance(self.passes, PassSchedule):
                self._set_pace(state, x, peer, *self.passes.find_pace(turn))
        elif state.momentum is None:  # an earlier release may have saved none for this optimizer
            state.momentum = self._start_momentum(x)
        state.next_turn = turn + 1

    async def _run_stages(
        self, state: ScheduledState, x: Tensor, peer: Peer, turn: int, stages: Collection[Stage]
    ) -> None:
        """Perform the turn's stages of some kinds."""
        collect = peer.collect if state.timer is None else partial(state.timer.collect, peer, x.device)
        runner = BatchRunner(state, x, self, peer, collect, peer.survives and self._has_references)
        timetable = self._find_timetable(len(x), state.pace, state.pace_turn, peer.survives)
        await runner.run([(stage, batch) for stage, batch in timetable.list_stages(turn, peer.node) if stage in stages])

    def _set_pace(self, state: ScheduledState, x: Tensor, peer: Peer, pace: PassPace, first_turn: int) -> None:
        """Go on at a pace, from `first_turn` on. If it is a new one, no fragment may be in flight."""
        earlier = state.pace
        state.timer = None
        if earlier is None or earlier == pace:
            return
        state.pace = pace
        state.pace_turn = first_turn
        if earlier._replace(bits=pace.bits) == pace:
            return
        has_grown = state.momentum is not None and state.momentum.has_grown
        state.momentum = None  # frees its memory first
        state.momentum = self._start_momentum(x, has_grown=has_grown)  # it counts in passes, and by fragments
        fragments = len(self._find_timetable(len(x), pace, first_turn, peer.survives).parts)
        for reference in state.references.values():
            # Members keep equal stamps if all of theirs were equal. Negative stamps are older than any exchange.
            reference.stamps = [-1 - abs(hash(tuple(reference.stamps))) % 2**62] * fragments

    def read_statistics(self, state: ScheduledState, x: Tensor, peer: Peer) -> dict[str, int | float]:  # noqa: ARG002
        if state.pace is None:
            return {}
        return state.pace._asdict() | {"bits": min(self._list_widths(state.pace, peer)), "warmup": state.pace_turn}

    def _list_widths(self, pace: PassPace | None, peer: Peer) -> set[int]:
        """Return the bits of a node's streams."""
        return {
            pace.bits if pace and stream.adapts else stream.bits for stream in self.find_streams(peer.node).values()
        }

    def forget(self, state: ScheduledState, neighbor: int) -> None:
        for flight in state.flights.values():
            flight.partners = [j for j in flight.partners if j != neighbor]

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        if not payload or payload[0].dtype != torch.uint8:
            return payload
        pace, first_turn = self._find_given_pace(peer.round)
        parts = self._find_timetable(len(x), pace, first_turn, peer.survives).parts
        widths = self._list_widths(pace, peer)
        sizes = {part.stop - part.start for part in (parts[0], parts[-1])}
        kinds = [(bits, n) for bits in widths for n in sizes if CODES[bits].count_bytes(n) == len(payload[0])]
        if len(kinds) != 1:  # the length does not tell the code and the size
            return payload
        ((bits, size),) = kinds
        return (decode_message(bits, payload[0], size),)
