"""The base classes of every method: a frozen config with `init` and `step`, and the State kept between steps."""

from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, ClassVar, Self

import torch
from torch import Tensor

from decentral.config.options import Internal
from decentral.interface.optimizer import NodeOptimizer, OptimizerFactory
from decentral.interface.peer import Payload, Peer
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology

ORDERS = {"combine-then-adapt": "cta", "adapt-while-communicate": "awc"}
"""Abbreviations in labels for the order of the local step and the mixing."""

NAMES_IN_0_1 = {
    "adapt_topology": "suited",
    "allows_extra_gossip": "bears_gossip",
    "for_topology": "on",
    "is_asynchronous": "free_running",
    "metrics": "notes",
    "needs_common_init": "starts_alike",
    "replaces_optimizer": "owns_step",
    "resume": "go_on",
    "weighted_model": "share",
}
"""Members of `Algorithm` that subclasses may override: today's name to that of release 0.1, which still works."""


@dataclass(slots=True)
class State:
    """State of a node between rounds; methods that need more fields extend it."""

    x: Tensor  # (d,) flat parameters; the same tensor for the whole run, updated in place
    local: NodeOptimizer


@dataclass(frozen=True, kw_only=True)
class Algorithm(ABC):
    """A method of decentralized (or centralized) optimization, which runs on every driver."""

    centralized: ClassVar[bool] = False
    """Whether all nodes communicate in every round, so that there is no topology."""

    mixing: ClassVar[MatrixKind] = "doubly-stochastic"
    """Kind of mixing matrix that the method requires; a stricter kind is accepted too."""

    replaces_optimizer: ClassVar[bool] = False
    """Whether the method takes the local step itself and reads only learning rate and weight decay of the optimizer."""

    survives: ClassVar[bool] = False
    """Whether the other nodes can go on if one fails, as `transport.survive` requires."""

    can_rejoin: ClassVar[bool] = True
    """Whether a node that has failed can come back, if the method survives that."""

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

    local: Internal[OptimizerFactory]

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        _add_other_names(cls)

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        """Return the parts of the method's label, from its section and its topology's label; some may be empty."""
        order, every = getattr(options, "order", ""), getattr(options, "every", 1)
        return [options.name, ORDERS.get(order, ""), graph, f"tau={every}" if every > 1 else ""]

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
        """Nodes that lie in a simulated attack; evaluations and the averaged model leave them out."""
        return ()

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        """Return the topology as this method uses it, and a warning for the user; empty if the topology is unchanged.

        Raises:
            ConfigError: the method does not work on this topology, although the mixing matrices are of kind `mixing`.
        """
        return graph, ""

    def for_topology(self, graph: Topology) -> Self:  # noqa: ARG002  most methods read their neighbors from the peer
        """Return the method configured for the run's topology.

        Raises:
            ConfigError: the options do not fit the topology.
        """
        return self

    def weighted_model(self, state: Any, peer: Peer) -> tuple[Tensor, float] | None:  # noqa: ARG002
        """Return the node's summand of the averaged model `(d,)` and its weight; None to average all `state.x`.

        The averaged model is the sum of all summands divided by the sum of all weights.
        """
        return None

    def steps_per_round(self, nodes: int) -> int:
        """Return the number of steps that all nodes together take in a round."""
        return nodes

    def metrics(self, state: Any) -> dict[str, float]:  # noqa: ARG002
        """Return further quantities to record in evaluations, the same on all nodes; empty for most methods."""
        return {}

    def staleness(self, state: Any) -> list[int]:  # noqa: ARG002
        """Return how often the node used information that was 0, 1, 2, ... steps old; empty for synchronous methods."""
        return []

    async def serve(self, state: Any, peer: Peer) -> Tensor:  # noqa: ARG002
        """Answer other nodes after this node's last step, until all nodes are done; most methods do nothing."""
        return torch.zeros(())

    def forget(self, state: Any, neighbor: int) -> None:  # noqa: B027  most methods hold nothing of a neighbor
        """Adapt the state to the loss of the edge to a neighbor, between two rounds.

        If the edge comes back, what both ends hold of each other starts anew. The neighbor has then either called
        `forget` too, and may have skipped rounds; or it has a state from `init` with another node's `x` and `local`.
        """

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:  # noqa: ARG002
        """Return the numbers that a payload stands for, to be checked; the payload itself unless it is compressed.

        Args:
            payload: as a neighbor sent it in `peer.round`, on the CPU.
            x: `(d,)`, gives only size and dtype of the model; it may be a meta tensor.

        Raises:
            ValueError: the bytes are no valid message.
        """
        return payload

    def resume(self, state: Any, peer: Peer) -> None:  # noqa: B027  most methods have nothing to do
        """Continue an asynchronous run with a new segment; `peer.round` is the node's next step.

        At the end of a segment, all nodes serve and no message is under way. The state may come from a checkpoint:
        messages that are not in it and that `serve` did not receive are lost.
        """

    def init(self, x: Tensor, peer: Peer) -> State:
        """Return the state before the first round; `x: (d,)` belongs to the node and is updated in place."""
        return State(x=x, local=self.local.bind(x, peer.layout))

    @abstractmethod
    async def step(self, state: Any, peer: Peer) -> Tensor:
        """Run one round on one node, awaiting only effects of `peer`; return the minibatch loss `()`."""


def _add_other_names(cls: type) -> None:
    """Define each member of `NAMES_IN_0_1` that a class overrides under its other name too."""
    for name, old_name in NAMES_IN_0_1.items():
        for defined, other in ((name, old_name), (old_name, name)):
            if defined in vars(cls) and other not in vars(cls):
                setattr(cls, other, vars(cls)[defined])


_add_other_names(Algorithm)


def buffer(x: Tensor) -> Tensor:
    """Return a zero accumulator `(d,)` with the dtype of `x: (d,)`, or float32 if that has fewer bits."""
    # Not zeros_like, which imports sympy for vectors of the meta device.
    return torch.zeros(x.shape, dtype=torch.promote_types(x.dtype, torch.float32), device=x.device)
