"""Streaming: groups of neighbors average the model one fragment at a time, while training continues.

Use it with `topology: auto` for very slow or unequal links, several sites, or stragglers. It is asynchronous by
default: no node waits for another, and each group syncs the model as often as its bandwidth allows. Add `survive` if
machines can fail. The optimizer is left unchanged, unless you give `outer_momentum`.

With a sync schedule (`schedule`), the method is synchronous and also runs over NCCL. On equal links with up to 16
nodes, `topology: auto` forms one group, so a sync is an all-reduce of models. `schedule: auto` does not support
`survive`, and is less sample-efficient than DDP on some recipes and in runs of under 100 steps. For a DDP script on
equal links, try `tree-allreduce` first.

A stream is a group of k nodes that are all neighbors of each other. The model is split into fragments, and each
fragment has one owner in each stream. For a fragment f, let Q be the quantizer, r the stream's previous mean of f (0 at
16 bits), and u_i the outer step of node i:

    each member sends a snapshot and keeps training    s_i = x_i[f];   q_i = Q(s_i + u_i - r)
    the owner, whose q is not quantized, replies       m = Q((1/k) sum_i q_i)
    each member applies the reply between two steps    x_i[f] += u_i + m - q_i;   r += m

In the last equation, the owner instead adds its own u_i, and subtracts the sum of the other members' m - q_i. So
averaging preserves the mean of all models, and keeps the steps that nodes took while the fragment was in flight. The
quantization error stays in x - r, as error feedback. u_i is 0 by default. With `outer_momentum`, it is quasi-global
Nesterov momentum on the node's progress since its last snapshot of f, and replaces the optimizer's own momentum.

All nodes have the same weight in the loss, as under DDP. If they step at different speeds and may have different data,
both sums therefore weight each member by the duration of its step (see `max_slowdown`).

No paper describes the method as a whole, and there is no convergence proof. References for its parts: Lian et al. 2018
(arXiv:1710.06952) for pairwise averaging in the background; Ryabinin et al. 2021 (arXiv:2103.03239) for groups;
Douillard et al. 2025 (arXiv:2501.18512) for fragments; Koloskova et al. 2019 (arXiv:1902.00340) for compressed
differences.
"""

# This file chooses the parts: the update rule is `updates/inner_step.py`, and the mixers are in `streaming/`.

from dataclasses import dataclass
from typing import Annotated, Any, Literal

from pydantic import Field

from decentral.algorithms.gossip.streaming_method import StreamingMethod, has_whole_passes
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.updates.inner_step import (
    OUTER_MOMENTA,
    PASS_OUTER_MOMENTA,
    GroupKind,
    InnerStep,
    classify_group,
    has_known_momentum,
)
from decentral.algorithms.updates.update_rule import UpdateRule
from decentral.config.options import Internal


@dataclass(frozen=True, kw_only=True)
class Streaming(StreamingMethod):
    """Groups of neighbors average the model in fragments during training, each group as fast as its links allow."""

    outer_momentum: Annotated[float, Field(ge=0, lt=1)] | Literal["auto"] | None = None  # type: ignore[assignment]
    """mu: Nesterov momentum of the outer step, which acts on a fragment's change between two averages. By default there
    is none. It replaces the momentum of SGD, Adam and AdamW, and their learning rate is adapted to it. `auto` is 0.88
    for SGD, and 0.8 for Adam or AdamW. With `schedule: auto` or `pass_steps`, it is 0.9 for Adam or AdamW, and 0.5 if
    Muon is used. With any sync schedule, `auto` is at most Adam's beta1. It is 0 for other optimizers, and with
    `keep_optimizer`. The momentum warms up: a fragment's k-th outer step uses at most k / (k + 3)."""
    outer_lr: Internal[float] = 1.0  # hides the inherited option, since the growing momentum is meant for a rate of 1
    keep_optimizer: bool = False
    """Whether to leave the optimizer's momentum, its learning rate and the gradient clipping unchanged, although
    `outer_momentum` is given."""

    @property
    def _default_momenta(self) -> dict[str, float]:
        return PASS_OUTER_MOMENTA if has_whole_passes(self.schedule) else OUTER_MOMENTA

    @property
    def _changed_groups(self) -> dict[GroupKind, dict[str, Any]]:
        """The first parameter group of each kind, if the outer momentum replaces the optimizer's own; or else none.

        `local.example` is an optimizer with the user's class and settings.
        """
        if self.keep_optimizer or not self.outer_momentum:
            return {}
        optimizer = self.local.example
        groups = optimizer.param_groups if has_known_momentum(optimizer) else []
        by_kind = {classify_group(group): group for group in reversed(groups)}
        return by_kind if by_kind.keys() <= self._default_momenta.keys() else {}

    @property
    def follows_clipping(self) -> bool:
        return "SGD" in self._changed_groups  # the steps of the others do not depend on the gradients' scale

    @property
    def _momentum(self) -> float:
        """The outer momentum mu: the option, or for `auto` the value that suits the optimizer."""
        if self.outer_momentum != "auto":
            return self.outer_momentum or 0.0
        limits = [self._default_momenta[kind] for kind in self._changed_groups]
        if self.schedule is not None and "Adam" in self._changed_groups:
            # A small beta1 is chosen on purpose, as for a GAN, which momentum would make circle.
            groups = self.local.example.param_groups
            limits += [float(group["betas"][0]) for group in groups if classify_group(group) == "Adam"]
        return min(limits, default=0.0)

    def read_momenta(self, of_optimizer: float) -> tuple[float, float]:
        return 0.0 if self._changed_groups else of_optimizer, self._momentum

    def build_rule(self) -> UpdateRule:
        if not self._changed_groups:
            return UpdateRule()
        return InnerStep(
            outer_momentum=self._momentum,
            splits_momentum="Muon" in self._changed_groups,
            has_whole_passes=has_whole_passes(self.schedule),
        )

    def build_mixer(self, **options: Any) -> Mixer:
        return super().build_mixer(outer_momentum=self._momentum, grows_momentum=True, **options)
