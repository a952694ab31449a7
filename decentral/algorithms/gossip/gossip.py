"""A round of gossip from three parts: an update rule, a mixer, and the timing, which is written here.

With U the update by the gradient at x, and M the mixing:

    adapt-then-combine        x+ = M(U(x))
    combine-then-adapt        x+ = U(M(x))
    adapt-while-communicate   x+ = U(x) + M(x) - x        the messages travel while the gradient is computed

With `every = tau` only the rounds k with (k + 1) mod tau = 0 mix; the others have x+ = U(x). Asynchronous mixers have
the third order, and `overlap.py` extends it over several steps. A published method is a preset: a subclass that names
its parts, and declares their options.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import Any, ClassVar, Literal, Self, TypeVar

import torch
from torch import Tensor

from decentral.algorithms.gossip.overlap import (
    OVERLAP_LIMITS,
    OverlapState,
    begin_exchange,
    check_overlap,
    end_exchange,
)
from decentral.algorithms.mixers.exact import Exact
from decentral.algorithms.mixers.mixer import ASYNCHRONOUS_TRAFFIC, LOCAL_STEP, Mixer
from decentral.algorithms.sixteen_bits import DTYPES
from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.compression import to_section
from decentral.config.options import Internal
from decentral.interface.algorithm import Algorithm
from decentral.interface.gossip_timing import GossipTiming
from decentral.interface.guarantees import EVERYTHING, NOTHING, Guarantee, Limits, Part, check_parts
from decentral.interface.peer import LossAndGradient, Mix, Payload, Peer
from decentral.interface.processor import PassConditions, PassPrediction
from decentral.interface.traits import FLAGS
from decentral.topology.topology import Topology

P = TypeVar("P", bound=Mixer | UpdateRule)
Order = Literal["adapt-then-combine", "combine-then-adapt", "adapt-while-communicate"]
OrderAfterGradient = Literal["adapt-then-combine", "adapt-while-communicate"]


class _OfParts:
    """A trait that follows from a method's rule and mixer; that of a class follows from its preset ones.

    Args:
        with_overlap: the trait of a method whose exchanges outlast their round, unless its parts decide there too.
    """

    def __init__(self, read: Callable[[Any, Any], object], with_overlap: bool | None) -> None:
        self._read = read
        self._with_overlap = with_overlap

    def __get__(self, method: "Gossip | None", kind: "type[Gossip]") -> Any:
        if method is not None and method.overlap > 1 and self._with_overlap is not None:
            return self._with_overlap
        return self._read(kind.rule_class, kind.mixer_class) if method is None else self._read(*method.parts)


def _of_parts(read: Callable[[Any, Any], object], with_overlap: bool | None = None) -> Any:
    return _OfParts(read, with_overlap)


def _if_guaranteed(guarantee: Guarantee) -> Any:
    with_overlap = False if guarantee in OVERLAP_LIMITS else None
    return _OfParts(lambda rule, mixer: guarantee in rule.guarantees & mixer.guarantees, with_overlap)


@dataclass(frozen=True, kw_only=True)
class Gossip(Algorithm):
    """Base of the methods that are made of parts; these get the method's options of the same names."""

    rule_class: ClassVar[type[UpdateRule]] = UpdateRule
    mixer_class: ClassVar[type[Mixer]] = Exact
    every = 1
    overlap = 0
    order = "adapt-then-combine"

    replaces_optimizer = _of_parts(lambda rule, _: rule.replaces_optimizer)
    amplifies_rounding = _of_parts(lambda rule, _: rule.observes_mixing)
    mixing = _of_parts(lambda _, mixer: mixer.mixing)
    is_asynchronous = _of_parts(lambda _, mixer: mixer.is_asynchronous)
    staleness_counts = _of_parts(lambda _, mixer: mixer.staleness_counts)
    uses_weights = _of_parts(lambda _, mixer: mixer.uses_weights)
    warmup_rounds = _of_parts(lambda _, mixer: mixer.warmup_turns)
    needs_common_init = _of_parts(lambda _, mixer: mixer.needs_common_init)
    needs_whole_model = _of_parts(lambda _, mixer: mixer.needs_whole_model)
    sends_whole_model = _of_parts(lambda _, mixer: mixer.sends_whole_model)
    has_memory = _of_parts(lambda rule, mixer: mixer.has_memory or type(rule) is not UpdateRule, with_overlap=True)
    survives = _if_guaranteed(Guarantee.SURVIVAL)
    allows_absence = _if_guaranteed(Guarantee.ABSENCE)
    allows_extra_gossip = _if_guaranteed(Guarantee.EXTRA_GOSSIP)
    allows_robust_aggregation = _if_guaranteed(Guarantee.WHOLE_MODELS)

    bound_graph: Internal[Topology | None] = field(default=None, repr=False, compare=False)
    """The run's topology, set by `for_topology`."""

    def __post_init__(self) -> None:
        rule, mixer = self.parts
        remedy = "use bf16 or fp16 with a gossip operator that rounds, or a method with public copies, such as choco"
        section = to_section(getattr(self, "compression", "none"))
        needs = Guarantee.ROUNDING if section.name in DTYPES else Guarantee.ERROR_FEEDBACK
        check_parts(
            Part(
                f"`compression: {section.name}`", EVERYTHING, NOTHING if section.name == "none" else needs, {}, remedy
            ),
            Part(f"`order: {self.order}`", needs=Guarantee.ROUNDS if self.order == "combine-then-adapt" else NOTHING),
            Part(type(self).__name__, needs=rule.needs, remedy=rule.remedy),
            Part(self.name_mixer(), mixer.guarantees, limits=mixer.limits, at=section.path or None),
        )
        if self.overlap:
            check_overlap(self.overlap, self.every, self.order, mixer, self.name_mixer())

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        overlap = [f"overlap={options.overlap}"] if getattr(options, "overlap", 0) else []
        return [*super().label(options, graph), *overlap]

    def name_mixer(self) -> str:
        """Name the mixer for messages: as the user has, or else by the method."""
        given = getattr(self, "mixer", None)
        return f"`mixer: {getattr(given, 'name', given)}`" if given else type(self).__name__

    @cached_property
    def parts(self) -> tuple[UpdateRule, Mixer]:
        """The update rule and the mixer."""
        mixer = self.build_mixer()
        return self.build_rule(), mixer.for_topology(self.bound_graph) if self.bound_graph else mixer

    def build_rule(self) -> UpdateRule:
        """Build the update rule."""
        return self.build_part(self.rule_class)

    def build_mixer(self) -> Mixer:
        """Build the mixer, before it knows the graph."""
        return self.build_part(self.mixer_class)

    def build_part(self, kind: type[P], **given: Any) -> P:
        """Build a rule or a mixer with the given options, and with this method's for the others."""
        options = {option.name: getattr(self, option.name) for option in fields(self)} | given
        return kind(**{option.name: options[option.name] for option in fields(kind) if option.name in options})

    def list_limits(self) -> Limits:
        rule, mixer = self.parts
        lacks = [guarantee for guarantee in FLAGS if getattr(self, "mixer", None) and guarantee not in mixer.guarantees]
        of_mixer = dict.fromkeys(lacks, f"has {self.name_mixer()}, which does not guarantee that")
        of_timing = OVERLAP_LIMITS if self.overlap > 1 else {}
        return {**super().list_limits(), **of_timing, **of_mixer, **rule.limits, **mixer.limits}

    @property
    def follows_resets(self) -> bool:
        return self.overlapped_steps > 0 or any(part.follows_resets for part in self.parts)

    @property
    def never_waits(self) -> bool:
        return self.parts[1].never_waits

    @property
    def reads_gradient(self) -> bool:
        """False for plain gossip such as `dsgd`, whose gradient only the optimizer reads; a subclass's step may."""
        has_own_step = (type(self).step, type(self).compute_gradient) != (Gossip.step, Gossip.compute_gradient)
        return has_own_step or self.parts[0].reads_gradient

    @property
    def mixing_period(self) -> int:
        """Number of rounds from one mixing to the next."""
        return self.every

    @property
    def chosen_mixer(self) -> Mixer:
        return self.parts[1]

    @property
    def overlapped_steps(self) -> int:
        return self.overlap or int(self.order == "adapt-while-communicate")

    @property
    def gossip_timing(self) -> GossipTiming | None:
        if self.is_asynchronous or self.centralized or self.group_size > 1 or not self.sends_whole_model:
            return None
        options = {option.name for option in fields(self)}
        most_overlap = self.every if "overlap" in options else int("order" in options)
        return GossipTiming(self.mixing_period, self.overlapped_steps, most_overlap)

    def init(self, x: Tensor, peer: Peer) -> GossipState:
        rule, mixer = self.parts
        kind = OverlapState if self.overlap > 1 else GossipState
        return kind(x, self.local.bind(x, peer.layout), rule.init(x, peer), mixer.init(x, peer))

    async def step(self, state: GossipState, peer: Peer) -> Tensor:
        if isinstance(state, OverlapState):
            return await self._step_beside_exchange(state, peer)
        rule, mixer = self.parts
        x = state.x
        mixes = (peer.round + 1) % self.mixing_period == 0
        # Count mixings, not rounds: if tau shared a factor with the schedule's period, some turns would never come.
        turn = peer.round // self.mixing_period if mixes else LOCAL_STEP
        if mixer.is_asynchronous or (mixes and self.overlapped_steps > 0):
            return await self._step_while_mixing(state, peer, turn, mixes)
        if mixes and self.order == "adapt-then-combine":  # the default
            return await self._step_then_mix(state, peer, turn)
        if mixes and self.order == "combine-then-adapt":
            await mixer.mix_(state.mixer, x, peer, turn)
        loss, gradient = await self.compute_gradient(x, peer)
        rule.update_(state, gradient, peer, mixes)
        rule.observe(state, peer, mixes)
        return loss

    async def _step_then_mix(self, state: GossipState, peer: Peer, turn: int) -> Tensor:
        rule, mixer = self.parts
        loss, gradient = await self.compute_gradient(state.x, peer)
        # A shortcut of some update rules, which `dsgd` never takes: they update a large model while it is sent.
        if peer.mixes_in_pieces and type(mixer) is Exact and (work := rule.split_update(state, gradient)):
            await Mix(state.x, peer.row(turn), work)
            return loss
        rule.update_(state, gradient, peer, True)
        await mixer.mix_(state.mixer, state.x, peer, turn)
        rule.observe(state, peer, True)
        return loss

    async def _step_while_mixing(self, state: GossipState, peer: Peer, turn: int, mixes: bool) -> Tensor:
        rule, mixer = self.parts
        x = state.x
        pending = await mixer.start(state.mixer, x, peer, turn)
        loss, gradient = await self.compute_gradient(x, peer)
        pending = await mixer.wait(state.mixer, x, pending, peer, turn)
        if mixer.has_jumped(pending):
            rule.follow_jump(state)
        peer.before_update()
        # The step comes before the mixer's change: weight decay must use the point of the gradient.
        rule.update_(state, gradient, peer, mixes)
        peer.after_update()
        await mixer.apply_(state.mixer, x, pending, peer, turn)
        rule.observe(state, peer, mixes)
        return loss

    async def _step_beside_exchange(self, state: OverlapState, peer: Peer) -> Tensor:
        rule, mixer = self.parts
        turn = peer.round // self.every
        last_round = (turn + 1) * self.every - 1
        mixes = peer.round == last_round
        if state.exchange is None and last_round - peer.round < self.overlap:
            await begin_exchange(state, mixer, peer, turn, last_round)
        loss, gradient = await self.compute_gradient(state.x, peer)
        rule.update_(state, gradient, peer, mixes)
        if mixes:
            await end_exchange(state, mixer, peer, turn)
        rule.observe(state, peer, mixes)
        return loss

    async def compute_gradient(self, x: Tensor, peer: Peer) -> LossAndGradient:
        """Return the loss and the gradient with which the rule steps."""
        return await peer.gradient(x)

    async def serve(self, state: GossipState, peer: Peer) -> Tensor:
        await self.parts[1].serve(state.mixer, state.x, peer)
        return torch.zeros((), device="cpu")

    def forget(self, state: GossipState, neighbor: int) -> None:
        self.parts[1].forget(state.mixer, neighbor)

    def resume(self, state: GossipState, peer: Peer) -> None:
        self.parts[1].resume(state.mixer, peer)

    def come_back(self, state: GossipState, peer: Peer) -> None:  # noqa: ARG002
        self.parts[1].come_back(state.mixer)

    def follow_jump(self, state: GossipState) -> None:
        self.parts[1].follow_jump(state.mixer)
        if isinstance(state, OverlapState) and state.exchange is not None:
            state.exchange.is_outdated = True

    def weighted_model(self, state: GossipState, peer: Peer) -> tuple[Tensor, float] | None:  # noqa: ARG002
        weight = self.parts[1].weigh_model(state.mixer)
        return None if weight is None else (state.x if weight == 1 else state.x * weight, weight)

    def staleness(self, state: GossipState) -> list[int]:
        return self.parts[1].staleness(state.mixer)

    def count_later_vectors(self, x: Tensor, peer: Peer) -> float:
        return self.parts[1].count_later_vectors(x, peer)

    def predict_pass(self, node: int, conditions: PassConditions) -> PassPrediction | None:
        return self.parts[1].predict_pass(node, conditions)

    def read_statistics(self, state: GossipState, peer: Peer) -> dict[str, int | float]:
        return self.parts[1].read_statistics(state.mixer, state.x, peer)

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        return self.parts[1].decode_payload(payload, x, peer)

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        return self.parts[1].adapt_topology(graph)

    def for_topology(self, graph: Topology) -> Self:
        return replace(self, bound_graph=graph)

    def describe_traffic(self, nodes: int) -> str:  # noqa: ARG002
        return ASYNCHRONOUS_TRAFFIC + self.parts[1].describe_traffic() if self.is_asynchronous else ""

    def list_messages(self, x: Tensor, graph: Topology, node: int) -> list[tuple[float, Payload]] | None:
        messages = self.parts[1].list_messages(x, graph, node)
        return messages and [(count / self.mixing_period, payload) for count, payload in messages]
