"""What the runtime may know of a method. It asks for these traits, never for a method's class or name.

A *trait* is a property that a method declares, such as whether it is asynchronous.
"""

from collections.abc import Collection
from typing import ClassVar

from decentral.interface.gossip_timing import GossipTiming
from decentral.interface.guarantees import EVERYTHING, NOTHING, WORDS, Guarantee, Limits, Part
from decentral.topology.stochastic_matrices import MatrixKind

FLAGS = {
    Guarantee.WHOLE_MODELS: "allows_robust_aggregation",
    Guarantee.EXTRA_GOSSIP: "allows_extra_gossip",
    Guarantee.ABSENCE: "allows_absence",
    Guarantee.SURVIVAL: "survives",
}
"""Guarantees that a method gives only if it sets a trait; it gives the others unless they are among its `limits`."""


class Traits:
    """The traits of a method; its class sets those in which it differs, as attributes or properties."""

    centralized: ClassVar[bool] = False
    """Whether all nodes communicate in every round, so that there is no topology."""
    links_all_nodes: ClassVar[bool] = False
    """Whether the method replaces its graph by the complete one."""

    uses_torch_ddp: ClassVar[bool] = False
    """Whether torch's DistributedDataParallel averages the gradients of real ranks, in place of the method's messages.

    There such a method steps the module's parameters, not the flat vector. `max_grad_norm` clips the mean gradient.
    """
    needs_real_processes: ClassVar[bool] = False
    """Whether no simulator can run the method."""
    sums_along_trees: ClassVar[bool] = False
    """Whether a centralized method has a topology all the same, over whose edges it routes; see `for_routes`."""

    mixing: ClassVar[MatrixKind] = "doubly-stochastic"
    """Kind of mixing matrix that the method requires; a stricter kind is accepted too."""

    replaces_optimizer: ClassVar[bool] = False
    """Whether the method takes the local step itself and reads only learning rate and weight decay of the optimizer."""

    survives: ClassVar[bool] = False
    """Whether the other nodes can go on if one fails, as `transport.survive` requires."""

    can_rejoin: ClassVar[bool] = True
    """Whether a node that has failed can rejoin, if the method survives that."""

    is_asynchronous: ClassVar[bool] = False
    """Whether nodes step at their own pace, without common rounds."""

    works_on_request: ClassVar[bool] = False
    """Whether a node computes when a token or a job reaches it, so that the user's loop must be `optimizer.steps`."""

    weighs_samples: ClassVar[bool] = False
    """Whether nodes are weighted by their number of training samples; most methods weight all nodes equally."""

    model_walks: ClassVar[bool] = False
    """Whether tokens carry the trained model, so that a node only has a copy from the last visit."""

    staleness_counts: ClassVar[str | None] = None
    """Description of what `staleness` counts, for reports; None for synchronous methods."""

    allows_absence: ClassVar[bool] = False
    """Whether the state stays valid while nodes skip rounds, as `participation` requires."""

    sends_whole_model: ClassVar[bool] = True
    """Whether messages without `compression` are as long as the model; links then prepare for that size."""

    communicates: ClassVar[bool] = True
    """Whether nodes send anything."""

    has_server: ClassVar[bool] = False
    """Whether node 0 serves the others in rounds, and is a client too."""

    has_server_if_absent: ClassVar[bool] = False
    """Whether `for_absence` gives the method a server."""

    has_idle_hub: ClassVar[bool] = False
    """Whether node 0 hands out jobs and computes no gradient, as in subclasses of `HubMethod`."""

    passes_tokens: ClassVar[bool] = False
    """Whether tokens walk over the graph, as in subclasses of `TokenMethod`."""

    is_private: ClassVar[bool] = False
    """Whether the method accounts for differential privacy, as subclasses of `PrivateMethod` do."""

    allows_different_models: ClassVar[bool] = False
    """Whether nodes may have models of different shapes, whose parameters are never mixed."""

    has_averaged_model: ClassVar[bool] = True
    """Whether the mean of all nodes' parameters is a trained model, if all have the same shapes."""

    ends_with_merge: ClassVar[bool] = False
    """Whether the last averaged model is a part of the method, so that its all-reduce counts in time and bytes."""

    warmup_rounds: ClassVar[int] = 0
    """Number of first rounds that communicate at another pace than the later ones."""

    steps_like_adam: ClassVar[bool] = False
    """Whether the method's own step is Adam's, whatever the local optimizer."""

    amplifies_rounding: ClassVar[bool] = False
    """Whether momentum would amplify the rounding of a model of 16 bits, which is then sent in float32."""

    needs_of_mixing: ClassVar[Guarantee] = NOTHING
    """What the method needs of a part that changes its mixing."""

    limits: ClassVar[Limits] = {}
    """Why the method does not give some guarantees."""

    @property
    def uses_weights(self) -> bool:
        """Whether the method depends on the mixing weights, and not only on who the neighbors are."""
        return True

    @property
    def needs_common_init(self) -> bool:
        """True if all nodes must start from the same model; otherwise their copies of neighbors' models stay wrong."""
        return False

    @property
    def needs_equal_models(self) -> bool:
        """True if nodes cannot follow one whose model is replaced, as when all take the same steps from one model."""
        return self.centralized

    @property
    def needs_samples(self) -> bool:
        """Whether a step needs more than gradients of minibatches, which is all that the user's own loop gives."""
        return False

    @property
    def reads_gradient(self) -> bool:
        """Whether a step does more with its gradient than pass it to `state.local`; if not, `wrap` copies none."""
        return True

    @property
    def needs_whole_model(self) -> bool:
        """Whether a step needs whole parameters, which no rank has if FSDP divides the model over several."""
        return False

    @property
    def allows_extra_gossip(self) -> bool:
        """True if extra gossip steps between rounds, as in consensus control, leave the state valid."""
        return False

    @property
    def allows_robust_aggregation(self) -> bool:
        """True if a rule that is not linear, and does not keep the mean of all, may replace the weighted means."""
        return False

    @property
    def liars(self) -> Collection[int]:
        """Byzantine nodes of a simulated attack; evaluations and the averaged model leave them out."""
        return ()

    @property
    def has_memory(self) -> bool:
        """Whether the next round needs more of the State than the model; only asked if the State has more."""
        return True

    @property
    def follows_clipping(self) -> bool:
        """Whether a step calls `peer.pop_scaled_gradient`; only then is the loop's clipping measured."""
        return False

    @property
    def follows_resets(self) -> bool:
        """Whether a step reads `peer.resets`; only then does `wrap` watch what the loop writes to the model."""
        return False

    @property
    def never_waits(self) -> bool:
        """Whether the nodes of an asynchronous method go on stepping while one of them does something else."""
        return False

    @property
    def takes_common_steps(self) -> bool:
        """Whether nodes average gradients, and keep the same model only by taking the same step."""
        return self.centralized and not self.has_server

    @property
    def takes_all_samples(self) -> bool:
        """Whether each step uses all samples of a node, whatever the batch size."""
        return False

    @property
    def sends_messages(self) -> bool:
        """Whether a round consists of single messages, and not of exchanges."""
        return False

    @property
    def runs_ahead(self) -> bool:
        """Whether a node may take any number of rounds without a message, and then wait until the others are there."""
        return False

    @property
    def prefers_nccl(self) -> bool:
        """Whether `transport: auto` carries the method's exchanges between GPUs over NCCL."""
        return True

    @property
    def resumes_from_models(self) -> bool:
        """Whether a run can go on from the models and optimizers of some nodes, without the rest of their states."""
        return self.survives and self.can_rejoin and not self.passes_tokens

    @property
    def group_size(self) -> int:
        """Number of nodes that are one vertex of the topology."""
        return 1

    @property
    def gossip_timing(self) -> GossipTiming | None:
        """When messages travel, for the advice to a job that waits for its links; None if there is no advice."""
        return None

    @property
    def chosen_mixer(self) -> object:
        """The `Mixer` of a method that is made of parts; None for other methods."""
        return None

    @property
    def overlapped_steps(self) -> int:
        """Number of gradients during which that mixer's exchange travels."""
        return 0

    def list_limits(self) -> Limits:
        """Return `limits`, with those that follow from other traits and from the options."""
        implied: dict[Guarantee, str] = {}
        if not type(self).__module__.startswith("decentral."):
            implied = {
                key: (f"does not declare this: if it applies, set its {name} to True") for key, name in FLAGS.items()
            }
        elif self.centralized:
            implied[Guarantee.EXTRA_GOSSIP] = "is centralized: its nodes hold the same model already"
        if self.is_asynchronous:
            implied |= dict.fromkeys((Guarantee.ROUNDS, Guarantee.SIZE_AGREEMENT), "is asynchronous")
        if self.passes_tokens or self.group_size > 1 or self.mixing == "column-stochastic":
            implied[Guarantee.NEW_NEIGHBORS] = WORDS[Guarantee.NEW_NEIGHBORS][1]
        whole = (Guarantee.BATCH_GROWTH, Guarantee.SAMPLE_ORDER) if self.takes_all_samples else ()
        return {**implied, **self.limits, **dict.fromkeys(whole, "takes all samples in every step")}

    def to_part(self, name: str) -> Part:
        """Return what the method guarantees and needs, for `check_parts`."""
        limits = self.list_limits()
        guarantees = EVERYTHING
        for guarantee in Guarantee:
            if not getattr(self, FLAGS[guarantee]) if guarantee in FLAGS else guarantee in limits:
                guarantees &= ~guarantee
        return Part(name, guarantees, self.needs_of_mixing, limits, "use another method, such as dsgd or qg-dsgdm")
