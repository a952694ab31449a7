"""Gossip between groups: the nodes of a group average by all-reduce, and the groups mix models on a graph of groups.

With N groups of k members, W the (N, N) mixing matrix of the groups, and g_m(.) member m's minibatch gradient:

    g_G(x) = (1/k) sum_{m in G} g_m(x)                         inside, by all-reduce, in every round
    x_G+   = sum_H w_GH (x_H - eta g_H(x_H))                   between, adapt-then-combine; the other orders as in dsgd

All members of a group hold the same model, so this is D-SGD on the graph of groups with each group's mean gradient. It
is made for hosts of k GPUs each, whose traffic inside a group stays on the host. Node n is member n mod k of group n
div k, as launchers number the ranks of hosts. Traffic between groups, for d numbers and degree D:

    leaders   member 0 exchanges its model with the other leaders, D d, and spreads the result inside by an all-reduce
              to which the others add zeros
    ranks     each member exchanges with the members of the same index, D d each and k D d in all; nothing is spread
    slices    each exchanges its k-th part with the members of the same index, D d / k each and D d in all; an
              all-reduce, to which each adds zeros outside its part, joins the parts

Spreading is exact whatever the order of the sum, since all but one of its terms are 0; if k is no power of two, the
mean rounds once. With adapt-while-communicate, the drift is spread in place of the model. Any mixer may
take the place of W. With an asynchronous one, members still wait for each other, but no group for another: only leaders
mix, and the all-reduce of a step's gradients also spreads the leader's model. So the others' gradients are taken before
the last change by mixing, and steps that they take after the leader's last one are lost.

No all-reduce outlives a member. So in a run that survives failures, members are linked to each other and average the
living ones' gradients over these links; groups exchange as `ranks`, and their members then average their models, which
a failure may have left different. Asynchronous groups exchange as `ranks` too, so that none depends on a leader; in
each step a member averages gradients and models with those to which it has a link. One that comes back may take a few
steps before it has them all.

Reference: Lin, Stich, Patel and Jaggi 2020 (arXiv:1808.07217), whose hierarchical local SGD averages inside a host more
often than between hosts; there all hosts average, here they gossip.
"""

from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar, Self, cast

from pydantic import Field
from torch import Tensor

from decentral.algorithms.gossip.any_mixer import GossipWithAnyMixer
from decentral.algorithms.gossip.gossip import Order
from decentral.algorithms.mixers.asynchronous_groups import AsynchronousGroups
from decentral.algorithms.mixers.grouped import Grouped, GroupExchange
from decentral.algorithms.mixers.mixer import Mixer
from decentral.config.options import REQUIRED, Internal
from decentral.errors import ConfigError
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import LossAndGradient, Peer
from decentral.topology.groups import expand_groups
from decentral.topology.topology import Topology


@dataclass(frozen=True, kw_only=True)
class Hierarchical(GossipWithAnyMixer):
    """Gossip between groups of nodes that average by all-reduce inside; `topology` is the graph of the groups."""

    mixer_class: ClassVar[type[Mixer]] = Grouped
    takes_common_steps: ClassVar[bool] = True

    group: Annotated[int, Field(ge=1), REQUIRED] = 1
    """Number of nodes per group, for example the GPUs of a host; it must divide `nodes`."""
    between: GroupExchange = "leaders"
    """How groups exchange models. leaders: one rank per group; ranks: every rank, with the ranks of the same index;
    slices: as ranks, but a slice each. leaders and slices send one model per group and neighbor, ranks one per rank."""
    order: Order = "adapt-then-combine"
    """Order of the local step and the mixing between groups, as in dsgd."""
    every: Annotated[int, Field(ge=1)] = 1
    """tau: groups mix in every tau-th round only; inside a group, gradients are averaged in every round."""
    survive: Internal[bool] = False
    """Whether members are linked, and all of them exchange; set by `for_survival`."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, str(options.group), options.between, *super().label(options, graph)[1:]]

    @property
    def group_size(self) -> int:
        return self.group

    def list_limits(self) -> Limits:
        agreement = {Guarantee.SIZE_AGREEMENT: "has no all-reduce under survive"} if self.survive else {}
        return {**super().list_limits(), **agreement}

    def build_mixer(self) -> Mixer:
        inner = super().build_mixer()
        if not inner.is_asynchronous:
            return Grouped(inner=inner, group=self.group, between="ranks" if self.survive else self.between)
        if self.between != "leaders":
            raise ConfigError(
                f"found `between: {self.between}` with {self.name_mixer()}; a member in an all-reduce cannot answer "
                "another group, so only leaders mix asynchronously: leave `between` out"
            )
        return AsynchronousGroups(inner=inner, group=self.group)

    def for_survival(self) -> Self:
        return replace(self, survive=True)

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        graph, _ = super().adapt_topology(graph)
        linked = 1 if self.between == "leaders" and not self.survive else self.group
        is_changed = self.survive and self.between != "ranks" and self.group > 1
        warning = f"`between: {self.between}` needs every member, so under survive all ranks exchange" * is_changed
        return expand_groups(graph, self.group, linked, links_members=self.survive), warning

    async def compute_gradient(self, x: Tensor, peer: Peer) -> LossAndGradient:
        loss, gradient = await peer.gradient(x)
        groups = cast(Grouped | AsynchronousGroups, self.parts[1])
        return LossAndGradient(loss, await groups.average_gradient(gradient, x, peer))
