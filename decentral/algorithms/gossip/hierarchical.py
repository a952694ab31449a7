"""Gossip between groups: the nodes of a group average by all-reduce, and the groups mix models on a graph of groups.

With N groups of k members, W the (N, N) mixing matrix of the groups, and g_m(.) member m's minibatch gradient:

    g_G(x) = (1/k) sum_{m in G} g_m(x)                         inside, by all-reduce, in every round
    x_G+   = sum_H w_GH (x_H - eta g_H(x_H))                   between, adapt-then-combine; the other orders as in dsgd

All members of a group hold the same model, so this is D-SGD on the graph of groups with each group's mean gradient. It
is designed for hosts with k GPUs each, so that the traffic within a group stays on the host. Node n is member n mod k
of group n div k, which matches how launchers number the ranks of hosts. The option `between` sets the traffic between
groups. For a model of d elements and a graph of degree D:

    leaders   member 0, the leader, sends D d elements to other leaders, and broadcasts the result by an all-reduce
              to which the others add zeros
    ranks     each member exchanges with the members of the same index, D d each and k D d in all; no broadcast
    slices    each exchanges its k-th part with the members of the same index, D d / k each and D d in all; an
              all-reduce, to which each adds zeros outside its part, joins the parts

The broadcast is exact in any order of summation, since all terms but one are 0. If k is not a power of two, the mean is
rounded once. With adapt-while-communicate, the change due to mixing is broadcast instead of the model.

Any gossip operator (`mixer`) can replace W. With an asynchronous one, members still wait for each other, but groups do
not. Only the leaders mix, and the all-reduce of a step's gradients also broadcasts the leader's model. So the other
members compute their gradients before the latest mixing.

An all-reduce fails if a member dies. So with fault tolerance (`survive`), members are linked to each other, and average
the gradients of the live members over these links. Groups exchange as with `ranks`, and their members then average
their models, which may differ after a failure. Asynchronous groups also exchange as with `ranks`, so that no group
depends on a leader. In each step, a member averages gradients and models with the members to which it has a link. A
member that rejoins may take a few steps before all its links are restored.

Note: With an asynchronous `mixer`, the steps that members take after their leader's last step are lost.

Reference: Lin, Stich, Patel and Jaggi 2020 (arXiv:1808.07217), whose hierarchical local SGD averages inside a host more
often than between hosts; in that paper all hosts average exactly, whereas here they gossip.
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
    """Gossip between groups of nodes, with an all-reduce within each group. `topology` is the graph of the groups."""

    mixer_class: ClassVar[type[Mixer]] = Grouped
    takes_common_steps: ClassVar[bool] = True

    group: Annotated[int, Field(ge=1), REQUIRED] = 1
    """Number of consecutive nodes per group, such as the GPUs of a host. It must divide `nodes`."""
    between: GroupExchange = "leaders"
    """Which ranks exchange models between groups. `leaders`: one rank per group. `ranks`: every rank, which multiplies
    the traffic by `group`. `slices`: every rank, but each sends only one shard of the model."""
    order: Order = "adapt-then-combine"
    """Order of the local step and the mixing between groups, as in dsgd."""
    every: Annotated[int, Field(ge=1)] = 1
    """tau: groups mix once every tau rounds. Within a group, gradients are averaged in every round."""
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
                "another group, so only leaders mix asynchronously: omit `between`"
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
