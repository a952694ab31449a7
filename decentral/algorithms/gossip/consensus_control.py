"""Consensus control: extra gossip steps after each round of a gossip method, to bound the consensus distance.

Xi is the consensus distance, with Xi^2 = 1/n sum_i ||x_i - xbar||^2, and Gamma is its target. S is a symmetric mixing
matrix on the links (`topology/extra_gossip.py`), l_2 its second eigenvalue and rho = max(|l_2|, |l_n|). x holds all
models after the method's round, and eta ||g_i|| is the length of node i's gradient step in it:

    u     = 0.9 u + 0.1 (1/n sum_i (eta ||g_i||)^2)^(1/2)                       if the target is relative
    Gamma = target, or target u

    repeat  d_i = sum_j s_ij ||x_i - x_j||^2           one exchange of models
            B^2 = 1/(2n (1 - l_2)) sum_i d_i >= Xi^2
            k   = the least with rho^k B <= Gamma; end if k = 0
            x   = S^ceil(k/3) x                        the first step uses the models that were exchanged
    until   k = 1, or max_steps are taken

Then Xi <= Gamma, and the mean of all models is unchanged by the extra steps. k steps shrink the distance at least by
the factor rho^k, and B is an upper bound on Xi. The first steps usually do better, so B is computed again after a third
of them; this costs nothing extra, since the next step uses the same exchange. On the quadratics of the tests (ring of
16, 30 rounds), the rule takes 274 steps and computes B 68 times; it would take 259 steps with the exact distance, 663
with one B per round, and 270 with one B per step.

All nodes must take the same k, otherwise an exchange would have only one end. So all pairs (d_i, (eta ||g_i||)^2) are
flooded: after as many exchanges with neighbors as the diameter, every node has all n pairs, sums them in the order of
nodes, and gets the same k bit for bit, without a root or a collective. The alternatives are worse. A maximum takes only
one number, but exceeds the mean by a factor of up to n, and of n/2 on a star. A k from previous rounds guarantees
nothing in a round in which the nodes drift apart. Agreeing on each edge separately bounds only the distances between
neighbors.

The method does not support `survive`. Flooding requires all nodes to agree, and a failure during the flooding breaks
that agreement. Also, l_2, rho and the diameter are those of the whole graph.

Reference: Kong, Lin, Koloskova, Jaggi and Stich 2021 (arXiv:2102.04828), for the controlled quantity and the phases;
the bound, the choice of k and the agreement are this project's.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, fields, replace
from typing import Annotated, Any, Self, cast

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.wrapper import Wrapper
from decentral.config.algorithms import Controllable
from decentral.config.options import InFile, Internal
from decentral.config.resolved_methods import label_words
from decentral.config.section import Section
from decentral.errors import ConfigError, locate_at
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.guarantees import Guarantee, Part
from decentral.interface.optimizer import NodeOptimizer
from decentral.interface.peer import LossAndGradient, Payload, Peer
from decentral.primitives.placement import find_widest_dtype
from decentral.topology.extra_gossip import ExtraGossip
from decentral.topology.mixing import Row
from decentral.topology.topology import Topology

AVERAGE_DECAY = 0.9
"""Weight of the past in the running mean of step lengths."""

STEPS_DIVISOR = 3
"""Fraction of the worst case's steps, 1/3, to take before the bound is computed again."""

TINY = 1e-30
"""Smallest target, relative to the bound."""


@dataclass(slots=True)
class ControlState(State):
    inner: Any  # the method's State; its x and local are None except while `attach_model` sets them
    scale: float = 0.0  # u; 0 before the first controlled round
    bound: float = 0.0  # B after the last controlled round
    extra_steps: int = 0
    exchanges: int = 0  # of models
    short: int = 0  # rounds in which max_steps did not suffice


@dataclass(slots=True)
class StepNormPeer(Peer):
    """A peer that records the length of the step along the round's last gradient."""

    local: NodeOptimizer | None = None
    squared_step_norm: float = 0.0  # (eta ||g||)^2

    async def gradient(self, at: Tensor, *, again: bool = False) -> LossAndGradient:
        result = await Peer.gradient(self, at, again=again)
        if self.local is not None and not again and not at.is_meta:
            self.squared_step_norm = (self.local.lr * norm(self, result.gradient)) ** 2
        return result


class ControlPhase(Section):
    """A phase of `consensus-control`: a target that applies from a given round on."""

    start: int = Field(ge=0)
    """First round of the phase."""
    target: float | None = Field(gt=0)
    """Target until the next phase; null for no control."""


@dataclass(frozen=True, kw_only=True)
class ConsensusControl(Wrapper):
    """Consensus control (Kong et al. 2021): a gossip method plus as many extra gossip steps as a target requires.

    After each round, the nodes bound their consensus distance by the differences between neighbors, agree on the bound
    through messages between neighbors, and all take the same number of extra steps.
    """

    of: Annotated[Algorithm, InFile(Controllable)]
    """Controlled method: dsgd, qg-dsgdm, qg-dadam, decentlam, gradient-tracking, momentum-tracking, slowmo, sparta,
    gt-hsgd, local-descent."""
    target: Annotated[float | None, Field(gt=0)]
    """Upper bound on the consensus distance after every round. null disables the control, except in `phases`."""
    relative: bool = False
    """Whether the target is a multiple of the length of gradient steps, lr ||g||, averaged over nodes and rounds."""
    phases: Annotated[Sequence[tuple[int, float | None]], InFile(list[ControlPhase])] = ()
    """Targets that replace `target` from given rounds on: `[{start: 150, target: null}]` controls the first 150 rounds
    only."""
    max_steps: Annotated[int, Field(ge=1)] = 100
    """Maximum number of extra gossip steps after a round. If they do not reach the target, the bound that they reach is
    recorded."""
    gossip: Internal[ExtraGossip | None] = None
    """Mixing matrix of the extra steps, set by `for_topology`."""

    def __post_init__(self) -> None:
        starts = [start for start, _ in self.phases]
        if starts != sorted({*starts}):
            raise ConfigError(f"found phases that start at {starts}; required: ascending rounds")
        if self.of.local is not self.local:
            object.__setattr__(self, "of", replace(self.of, local=self.local))

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        words = [
            *label_words(options.of, graph),
            f"control={'none' if options.target is None else f'{options.target:g}'}",
        ]
        words += ["relative"] if options.relative else []
        return words + ([f"in {len(options.phases) + 1} phases"] if options.phases else [])

    @classmethod
    def describe_part(cls) -> Part:
        needs, remedy = Guarantee.ROUNDS | Guarantee.EXTRA_GOSSIP, "control another method, such as dsgd or qg-dsgdm"
        return Part("consensus-control", needs=needs, remedy=remedy)

    @classmethod
    def from_section(cls, section: Any, local: Any, build_inner: Any) -> Algorithm:
        phases = [(phase.start, phase.target) for phase in section.phases]
        method = super().from_section(section.model_copy(update={"phases": ()}), local, build_inner)
        with locate_at((*section.path, "phases")):
            return replace(cast(ConsensusControl, method), phases=phases)

    def for_topology(self, graph: Topology) -> Self:
        return replace(super().for_topology(graph), gossip=ExtraGossip.from_topology(graph))

    def describe_traffic(self, nodes: int) -> str:
        assert self.gossip is not None
        return (
            "the bytes include the method's own traffic and the measurement of the consensus distance, which in each "
            f"controlled round sends a model to each neighbor, and {self.gossip.hops} times {16 * nodes} bytes; they "
            f"exclude the extra gossip steps, up to {self.max_steps} per round, of which all but the first send a "
            "model to each neighbor"
        )

    def weighted_model(self, state: ControlState, peer: Peer) -> tuple[Tensor, float] | None:
        with attach_model(state) as inner:
            return self.of.weighted_model(inner, peer)

    def metrics(self, state: ControlState) -> dict[str, float]:
        counts = {"extra_steps": state.extra_steps, "exchanges": state.exchanges, "short": state.short}
        return {**counts, "bound": state.bound}

    def init(self, x: Tensor, peer: Peer) -> ControlState:
        inner: Any = replace(self.of, local=self.local).init(x, peer)  # the trial of a method replaces `local`
        state = ControlState(x=x, local=inner.local, inner=inner)
        inner.x = inner.local = None
        return state

    def target_at(self, round: int) -> float:
        """Return the target of a round; infinity if the round is not controlled."""
        passed = [target for start, target in self.phases if start <= round]
        target = passed[-1] if passed else self.target
        return math.inf if target is None else target

    async def step(self, state: ControlState, peer: Peer) -> Tensor:
        target = self.target_at(peer.round)
        controlled = target < math.inf and peer.nodes > 1
        recording_peer = to_step_norm_peer(peer, state.local) if controlled and self.relative else peer
        with attach_model(state) as inner:
            loss = await self.of.step(inner, recording_peer)
        if controlled:
            await self._control(
                state,
                peer,
                target,
                recording_peer.squared_step_norm if isinstance(recording_peer, StepNormPeer) else 0.0,
            )
        return loss

    async def _control(self, state: ControlState, peer: Peer, target: float, square: float) -> None:
        if self.gossip is None:
            raise ValueError("consensus control has no graph; run algorithm.for_topology(graph) instead")
        row, x, steps_left = self.gossip.matrix.row(peer.node), state.x, self.max_steps
        gossip_peer, needed, count = copy(peer), steps_left, 0
        gossip_peer.rows = lambda _: row
        while count < needed and steps_left:
            received = await gossip_peer.exchange((x,))
            reports = await self._gather_by_flooding(
                (compute_disagreement(gossip_peer, row, x, received), square), gossip_peer, x
            )
            if x.is_meta:  # a dry run has no numbers, and so takes no steps
                return
            differences, squares = (sum(column) / len(column) for column in zip(*reports.tolist(), strict=True))
            if steps_left == self.max_steps and self.relative:
                target *= self._update_scale(state, math.sqrt(squares))
            bound = math.sqrt(differences / 2 / (1 - self.gossip.second))
            needed = count_steps(target, bound, self.gossip.rho)
            count = min(-(-needed // STEPS_DIVISOR), steps_left)
            await self._run_gossip(count, x, gossip_peer, received)
            steps_left -= count
            state.exchanges += max(1, count)
            state.bound = bound * self.gossip.rho**count
        state.extra_steps += self.max_steps - steps_left
        state.short += count < needed

    def _update_scale(self, state: ControlState, size: float) -> float:
        """Update u with the root mean square of this round's gradient steps, and return it."""
        state.scale = AVERAGE_DECAY * state.scale + (1 - AVERAGE_DECAY) * size if state.scale else size
        return state.scale

    async def _run_gossip(self, count: int, x: Tensor, gossip_peer: Peer, received: Mapping[int, Payload]) -> None:
        """Take `count` gossip steps of `x: (d,)`, the first with the models already received."""
        if count:
            x.copy_(gossip_peer.combine(x, received))
        for _ in range(count - 1):
            await gossip_peer.mix_(x)

    async def _gather_by_flooding(self, own: tuple[float, float], gossip_peer: Peer, x: Tensor) -> Tensor:
        """Return all nodes' pairs of numbers, `(n, 2)` float64; NaN marks those not received yet."""
        assert self.gossip is not None
        known = torch.full((gossip_peer.nodes, 2), math.nan, dtype=find_widest_dtype(x.device), device=x.device)
        known[gossip_peer.node] = known.new_tensor(own)
        for _ in range(self.gossip.hops):
            for (received,) in (await gossip_peer.exchange((known,))).values():
                known = torch.where(known.isnan(), received, known)
        return known


def count_steps(target: float, bound: float, rho: float) -> int:
    """Return the least k with `rho^k bound <= target`; 0 if the bound is not finite. A target of 0 counts as tiny."""
    if not math.isfinite(bound) or math.isnan(target) or bound <= target:
        return 0
    if rho <= TINY:
        return 1
    target = max(target, TINY * bound)
    count = max(1, math.ceil(math.log(target / bound) / math.log(rho)))
    return count + (bound * rho**count > target)  # one more if the logarithms were rounded down


def to_step_norm_peer(peer: Peer, local: NodeOptimizer) -> StepNormPeer:
    """Return the same peer as one that records the length of the step along a gradient."""
    return StepNormPeer(**{each.name: getattr(peer, each.name) for each in fields(peer)}, local=local)


def norm(peer: Peer, x: Tensor) -> float:
    """Return ||x|| of `x: (d,)`, summed in float64."""
    return float(peer.compute_norm(x, dtype=find_widest_dtype(x.device)))


def compute_disagreement(peer: Peer, row: Row, x: Tensor, received: Mapping[int, Payload]) -> float:
    """Return `sum_j s_ij ||x_i - x_j||^2` of this node's `x: (d,)` and its neighbors'; NaN in a dry run."""
    if x.is_meta:
        return math.nan
    return math.fsum(row.weights[j] * norm(peer, x - theirs) ** 2 for j, (theirs,) in sorted(received.items()))


@contextmanager
def attach_model(state: ControlState) -> Iterator[Any]:
    """Yield the method's own State, with the model and the local optimizer set meanwhile."""
    state.inner.x, state.inner.local = state.x, state.local
    try:
        yield state.inner
    finally:
        state.inner.x = state.inner.local = None
