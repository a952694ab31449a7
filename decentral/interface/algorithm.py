"""The base classes of every method: a frozen config with `init` and `step`, and the State kept between steps."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self

import torch
from torch import Tensor

from decentral.config.options import Internal
from decentral.errors import ConfigError
from decentral.interface.huge_pages import create_zeros, gains_from_huge_pages
from decentral.interface.optimizer import NodeOptimizer, OptimizerFactory
from decentral.interface.peer import Payload, Peer
from decentral.interface.processor import PassConditions, PassPrediction
from decentral.interface.traits import Traits
from decentral.topology.topology import Topology

if TYPE_CHECKING:
    from decentral.topology.trees.routes import Routes

ORDERS = {"combine-then-adapt": "cta", "adapt-while-communicate": "awc"}
"""Abbreviations in labels for the order of the local step and the mixing."""

OUTDATED_WEIGHT = 1e-6
"""Of a node that is out of date, in a merged model; not 0, since all may be."""


@dataclass(slots=True)
class State:
    """State of a node between rounds; methods that need more fields extend it."""

    x: Tensor  # (d,) flat parameters; the same tensor for the whole run, updated in place
    local: NodeOptimizer


class RunData(NamedTuple):
    """What a method may need to know of an experiment's data."""

    samples: tuple[int, ...]  # by node
    classes: int | None  # None for regression
    prediction_shape: tuple[int, ...] | None  # (M, ..., classes), for the unlabeled samples; None without any
    model_groups: tuple[tuple[int, ...], ...]  # for each model, the nodes that have it
    rounds: int
    diagnostics: Collection[str]
    max_grad_norm: float | None = None


class Transient:
    """Base of values in a State that can be built anew. A checkpoint, or a copy, has None in their place."""

    def __deepcopy__(self, memo: dict[int, Any]) -> None:
        return None


@dataclass(frozen=True, kw_only=True)
class Algorithm(Traits, ABC):
    """Base class of all methods, decentralized or centralized. It runs in simulation and on real processes."""

    beyond_paper: ClassVar[tuple[str, ...]] = ()
    """Options that are not in the method's paper; a run that sets one is labelled."""

    local: Internal[OptimizerFactory]

    @classmethod
    def from_section(
        cls,
        section: Any,
        local: OptimizerFactory,
        build_inner: Callable[[Any], "Algorithm"],  # noqa: ARG003  for methods that wrap another one
    ) -> "Algorithm":
        """Build the method from its section of an experiment."""
        return cls(local=local, **{key: getattr(section, key) for key in type(section).model_fields if key != "name"})

    @classmethod
    def list_additions(cls, options: Any) -> list[str]:
        """List the options in `beyond_paper` that differ from their defaults, such as `every=4`."""
        given = {key: getattr(options, key) for key in cls.beyond_paper}
        values = {
            key: value.get("name") if isinstance(value, Mapping) else getattr(value, "name", value)
            for key, value in given.items()
        }
        return [f"{key}={value}" for key, value in values.items() if value != getattr(cls, key)]

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        """Return the parts of the method's label, from its options and the topology's label. Parts may be empty."""
        order = getattr(options, "order", "")
        every = getattr(options, "every", 1)
        return [options.name, ORDERS.get(order, ""), graph, f"tau={every}" if every > 1 else ""]

    @property
    def stepping_method(self) -> "Algorithm":
        """The method that takes the steps: this one, unless it wraps another."""
        return self

    def check_optimizer(self, name: str) -> str:
        """Return a notice that says which of the optimizer's settings the method uses, or an empty string.

        Raises:
            ConfigError: the method would ignore some of the settings. The message refers to it as `name`.
        """
        if self.replaces_optimizer and (beyond := self.local.describe_beyond_sgd()):
            raise ConfigError(
                f"found {beyond}; {name} takes the local step itself, so its optimizer must be torch.optim.SGD with no "
                "more than lr and weight_decay; any momentum that the method has is an option of `algorithm:`"
            )
        return ""

    def describe_changes(self, name: str, nodes: int) -> str:  # noqa: ARG002
        """Return a notice that says which of the optimizer's settings the method changes, or an empty string."""
        return ""

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        """Return the topology as this method uses it, and a warning, which is empty if the topology is unchanged.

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

    def for_routes(self, routes: "Routes") -> Self:  # noqa: ARG002  only for a method that `sums_along_trees`
        """Return the method configured for the edges over which it routes, and their bandwidths."""
        return self

    def for_survival(self) -> Self:
        """Return the method configured for `transport.survive`."""
        return self

    def for_absence(self) -> "Algorithm":
        """Return the variant of the method that supports partial participation."""
        return self

    def for_data(self, data: RunData, name: str) -> Self:  # noqa: ARG002  most methods only ask for gradients
        """Return the method configured for an experiment's data. Raise ConfigError if the data is not suitable."""
        return self

    def describe_speed_bias(self) -> str:
        """Describe the options that give fast nodes more weight than slow ones; empty if there are none."""
        return ""

    def describe_traffic(self, nodes: int) -> str:  # noqa: ARG002
        """Return a note that explains the method's predicted traffic; empty for most methods."""
        return ""

    def list_messages(self, x: Tensor, graph: Topology, node: int) -> list[tuple[float, Payload]] | None:  # noqa: ARG002
        """Return the mean count per step of each payload that a node sends, or None to measure them in a dry run."""
        return None

    def weighted_model(self, state: Any, peer: Peer) -> tuple[Tensor, float] | None:  # noqa: ARG002
        """Return the node's summand of the averaged model `(d,)` and its weight; None to average all `state.x`.

        The averaged model is the sum of all summands divided by the sum of all weights.
        """
        return None

    def steps_per_round(self, nodes: int) -> int:
        """Return the number of steps that all nodes together take in a round."""
        return nodes

    def metrics(self, state: Any) -> dict[str, float]:  # noqa: ARG002
        """Return additional metrics to record in evaluations, equal on all nodes; empty for most methods."""
        return {}

    def staleness(self, state: Any) -> list[int]:  # noqa: ARG002
        """Return how often the node used information that was 0, 1, 2, ... steps stale; empty if synchronous."""
        return []

    def count_later_vectors(self, x: Tensor, peer: Peer) -> float:  # noqa: ARG002
        """Return how many vectors like `x: (d,)` the state allocates later, when messages from neighbors arrive."""
        return 0

    def predict_pass(self, node: int, conditions: PassConditions) -> PassPrediction | None:  # noqa: ARG002
        """Predict a sync of a node's asynchronous streams, for `decentral explain`; None if it has no such streams."""
        return None

    def read_statistics(self, state: Any, peer: Peer) -> dict[str, int | float]:  # noqa: ARG002
        """Return the method-specific entries of `decentral.stats`, such as settings that it chose automatically."""
        return {}

    def read_momenta(self, of_optimizer: float) -> tuple[float, float]:
        """Return the inner and the outer momentum for reports, given the momentum of the local optimizer.

        By default they are taken from options named `momentum`, and `outer_momentum` or `slow_momentum`.
        """
        options = (getattr(self, name, None) for name in ("momentum", "outer_momentum", "slow_momentum"))
        own, outer, slow = (value if isinstance(value, float) else 0.0 for value in options)
        return max(of_optimizer, own), outer or slow

    def count_notices(self, state: Any) -> tuple[int, int] | None:  # noqa: ARG002
        """Return the count and payload bytes of the position messages of tokens; None if there are none."""
        return None

    async def serve(self, state: Any, peer: Peer) -> Tensor:  # noqa: ARG002
        """Answer other nodes after this node's last step, until all nodes are done; most methods do nothing."""
        return torch.zeros((), device="cpu")

    def forget(self, state: Any, neighbor: int) -> None:
        """Update the state after the edge to a neighbor is lost. This is called between two rounds.

        If the edge is restored, both ends reinitialize their state about each other. By then, the neighbor has either
        called `forget` too, and may have skipped rounds, or it has a new state from `init` with another node's `x` and
        `local`.
        """

    def come_back(self, state: Any, peer: Peer) -> None:
        """Drop the parts of a rejoining node's state that the other nodes have since replaced, such as tokens."""

    def follow_jump(self, state: Any) -> None:
        """Update an asynchronous method's state after `state.x` was replaced by a loaded or a neighbor's model."""

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:  # noqa: ARG002
        """Return the decoded values of a payload, for validation. An uncompressed payload is returned unchanged.

        Args:
            payload: as a neighbor sent it in `peer.round`, on the CPU.
            x: `(d,)`, gives only size and dtype of the model; it may be a meta tensor.

        Raises:
            ValueError: the bytes are not a valid message.
        """
        return payload

    def resume(self, state: Any, peer: Peer) -> None:
        """Continue an asynchronous run with a new segment; `peer.round` is the node's next step.

        At the end of a segment, all nodes run `serve` until no message is in flight. The state may come from a
        checkpoint. In that case, only messages that are in the state, or that `serve` received, are preserved.
        """

    def init(self, x: Tensor, peer: Peer) -> State:
        """Return the state before the first round; `x: (d,)` belongs to the node and is updated in place."""
        return State(x=x, local=self.local.bind(x, peer.layout))

    @abstractmethod
    async def step(self, state: Any, peer: Peer) -> Tensor:
        """Run one round on one node, and return the minibatch loss `()`. Await only the operations of `peer`."""


def buffer(x: Tensor) -> Tensor:
    """Return a zero accumulator `(d,)` with the dtype of `x: (d,)`, or float32 if that has fewer bits.

    Example:
        >>> buffer(torch.ones(2, dtype=torch.bfloat16))
        tensor([0., 0.])
    """
    dtype = torch.promote_types(x.dtype, torch.float32)
    if x.dim() == 1 and gains_from_huge_pages(x.nbytes, x.device):
        return create_zeros(len(x), dtype)
    return torch.zeros(x.shape, dtype=dtype, device=x.device)  # zeros_like would import sympy on the meta device
