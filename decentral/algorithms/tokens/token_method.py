"""Base of token methods: no averaging; a model walks from node to node as a token, and each visit is one step.

Drivers work in rounds of one step at each node. A token run fits into them as follows:

- In a round each token makes `visits` visits and then rests. A visit is the method's step at the token's holder, and a
  hop of the walk. Visit t belongs to round t // visits, so a token that has made them stays where it is until the next.
- When a token comes to rest, its holder notifies its neighbors, and each node that learns this for the first time
  notifies its own: for each token, a notice of a few bytes crosses each edge once in each direction. A node's step ends
  when all neighbors have notified it of all tokens. Then every token rests, and the node's links are empty, since they
  keep the order; no node is left blocked, and none needs to know how far others are.
- A node waits for a message of any neighbor (`Receive`), token or notice. Messages of later rounds wait for the node.
- So a round ends for all, as in gossip: evaluation, checkpoints, records and simulators need nothing new. Between two
  rounds the tokens are in the State of their holders.
- A walk is a function of (seed, token, visit), since tokens carry their own counts, and a node's m-th visit uses its
  m-th minibatch. With one token all is in sequence, so every driver gives the same bits. With several, the first to
  arrive at a node gets its next minibatch, which between processes depends on timing, unless `visits` is 1: then each
  node only hosts the tokens that rest there before the round, in order of numbers.
- Notices carry the loss of the token's visits, so all nodes return the same, and all end if it is not finite.

This is `route: letters`, with which nodes may keep the counts (`counting_round`), tokens may fork and drop out
(`population_control_round`), and nodes may fail (`fault_tolerant_round`). Without any of these, every node by default
computes the routes of all tokens, and no notices are sent (`seeded_route_round`).
"""

from abc import abstractmethod
from dataclasses import dataclass, replace
from functools import lru_cache
from math import log
from typing import Annotated, Any, ClassVar, Literal, Self

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.sixteen_bits import SixteenBits, describe_rounded
from decentral.algorithms.tokens.counting_round import COUNT_MESSAGE_KINDS, CountingRound
from decentral.algorithms.tokens.fault_tolerant_round import FaultTolerantRound, build_fault_tolerant_message_kinds
from decentral.algorithms.tokens.seeded_route_round import SeededRouteRound
from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_backups import BackupRecords, TokenBackup
from decentral.algorithms.tokens.token_round import TokenRound, TokenState, build_message_kinds
from decentral.algorithms.tokens.token_rounding import TokenRounding
from decentral.config.options import Internal
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer, weighted_sum
from decentral.primitives.placement import find_widest_dtype
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology
from decentral.topology.walks.markov_chain import TOLERANCE, Chain, build_token_chain
from decentral.topology.walks.random_walk import Neighborhood, Walk, first_node
from decentral.topology.walks.walk_steps import NO_NODE


@dataclass(frozen=True, kw_only=True)
class TokenMethod(Algorithm):
    """Base of methods whose models walk."""

    passes_tokens: ClassVar[bool] = True
    beyond_paper: ClassVar[tuple[str, ...]] = ("compression",)
    limits: ClassVar[Limits] = {
        Guarantee.EXTRA_GOSSIP: "has models that walk from node to node",
        Guarantee.SIZE_AGREEMENT: "only sends tokens, and has no such exchange",
    }
    mixing: ClassVar[MatrixKind] = "column-stochastic"  # any, since it is not used
    replaces_optimizer: ClassVar[bool] = True
    survives: ClassVar[bool] = True
    works_on_request: ClassVar[bool] = True
    model_walks: ClassVar[bool] = True

    kernel: Literal["simple", "weighted", "metropolis", "non-backtracking", "srrw", "hdt"] = "metropolis"
    """Transition kernel of the random walk. `decentral topology walk` explains and measures each kernel."""
    alpha: Annotated[float, Field(ge=0)] = 0.0
    """Strength of the repulsion by past visits, for the kernels srrw and hdt."""
    fake_visits: Annotated[float, Field(gt=0)] = 1.0
    """Initial visit count for the kernels `srrw` and `hdt`, at a node of average target probability."""
    target: Literal["uniform", "degree"] | None = None
    """Target distribution of the visits over the nodes. The default is the kernel's own distribution."""
    tokens: Annotated[int, Field(ge=1, le=100_000)] = 1
    """Number of walking models."""
    visits: Annotated[int, Field(ge=1)] = 1
    """Visits per token and round. More visits need fewer messages, but each holds the memory of a gradient until the
    round ends, which must be within `transport.timeout_s`."""
    meeting: Literal["independent", "average"] = "independent"
    """Whether tokens that are at the same node between two rounds stay independent, or are averaged."""
    counts_at: Literal["token", "nodes"] = "token"
    """Where `srrw` and `hdt` keep their visit counts. `token`: each token carries those of all nodes, at 8 bytes each.
    `nodes`: each node counts the visits of all tokens to itself, and a request for its count costs 72 bytes."""
    route: Literal["auto", "letters", "seeded"] = "auto"
    """How a node learns that a token is arriving. `letters`: by messages from its neighbors. `seeded`: it computes all
    routes from the seed, which also works over NCCL. `auto` is `letters` with `survive`, `counts_at`, `fork_below`,
    `loss` or a custom method. Otherwise it is `seeded`, and stages tokens in CPU memory."""
    compression: SixteenBits = "none"
    """Send a token's model in 16 bits per element, as its difference from the initial model."""
    chain: Internal[Chain | None] = None
    """Walk on the run's graph, set by `for_topology`."""
    survive: Internal[bool] = False
    """Whether tokens survive the death of their holders (`fault_tolerant_round`)."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        words = [options.name, graph, options.kernel, f"alpha={options.alpha:g}" if options.alpha else ""]
        words += ["counts at nodes"] if options.counts_at == "nodes" else []
        words += [f"tokens={options.tokens}"] if options.tokens > 1 else []
        words += [f"tau={every}"] if (every := getattr(options, "every", 1)) > 1 else []
        return words + ([] if options.compression == "none" else [options.compression])

    @property
    def vector_count(self) -> int:
        """Number of `(d,)` vectors that a token carries, including the model."""
        return 1

    @property
    def walk(self) -> Walk:
        """How the tokens hop."""
        return Walk(self.kernel, self.alpha, self.fake_visits)

    @property
    def has_varying_population(self) -> bool:
        """Whether the number of tokens changes."""
        return False

    @property
    def is_seeded(self) -> bool:
        """Whether every node computes the routes of all tokens."""
        if self.route != "auto":
            return self.route == "seeded"
        is_shipped = type(self).__module__.startswith("decentral.")  # a user's visit may read or steer the counts
        return is_shipped and not any(self.exclusive_options().values())

    @property
    def round_class(self) -> type[TokenRound]:
        """Class of a node's part of a round."""
        if self.survive:
            return FaultTolerantRound
        if self.is_seeded:
            return SeededRouteRound
        return CountingRound if self.counts_at == "nodes" else TokenRound

    @property
    def carries_counts(self) -> bool:
        """Whether each token carries the visits of all nodes."""
        return self.walk.has_memory and self.counts_at == "token" and not self.is_seeded

    @property
    def uses_weights(self) -> bool:
        return self.kernel == "weighted"

    @property
    def sends_messages(self) -> bool:
        return not self.is_seeded

    @property
    def runs_ahead(self) -> bool:
        return self.is_seeded

    @property
    def prefers_nccl(self) -> bool:
        return self.route == "seeded"

    @property
    def needs_common_init(self) -> bool:
        return self.compression != "none"

    def for_survival(self) -> Self:
        return replace(self, survive=True)

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        shares = build_token_chain(graph, self.walk, self.target).target
        if graph.schedule.period != 1 and not self.is_seeded:
            cause = next((option for option, is_set in self.exclusive_options().items() if is_set), "route: letters")
            raise ConfigError(
                f"{graph.name} changes from turn to turn, but the position messages of {cause} must reach all nodes "
                "in each round; use a fixed graph, or only route: seeded"
            )
        if np.ptp(shares) <= TOLERANCE * shares.max():
            return graph, ""
        what = "the weights of their edges" if self.uses_weights else "their degrees"
        return graph, (
            f"the walk visits the nodes of {graph.name} in proportion to {what}, and so weights their losses; kernel "
            "metropolis or srrw visits all equally"
        )

    def for_topology(self, graph: Topology) -> Self:
        self._check_exclusive_options()
        return replace(self, chain=build_token_chain(graph, self.walk, self.target))

    def _check_exclusive_options(self) -> None:
        if self.counts_at == "nodes" and not self.walk.has_memory:
            raise ConfigError(
                f"found counts_at: nodes, but kernel {self.kernel} counts no visits; omit it, or use kernel srrw or hdt"
            )
        if len(found := [option for option, is_set in self.exclusive_options().items() if is_set]) > 1:
            raise ConfigError(f"found {' with '.join(found)}; required: at most one of these; omit the others")

    def exclusive_options(self) -> dict[str, bool]:
        """Return which kinds of rounds the options ask for, by their names in an experiment; only one is possible."""
        return {
            "transport.survive": self.survive,
            "route: seeded": self.route == "seeded",
            "counts_at: nodes": self.counts_at == "nodes",
            "fork_below or loss": self.has_varying_population,
        }

    def init(self, x: Tensor, peer: Peer) -> TokenState:
        return TokenState(**self.build_state_fields(x, peer))

    def build_state_fields(self, x: Tensor, peer: Peer) -> dict[str, Any]:
        """Return the fields that every token method's initial State has."""
        return {
            "x": x,
            "local": self.local.bind(x, peer.layout),
            "held": self.create_tokens(x, peer),
            "custody": self.create_backups(x, peer),
            "tally": self.initial_tally(peer.node),
            "rounding": None if self.compression == "none" else TokenRounding.of(x, self.compression),
        }

    def create_tokens(self, x: Tensor, peer: Peer) -> dict[int, Token]:
        """Return the tokens that start at a node."""
        return {k: self.create_token(k, x) for k, first in enumerate(self.start_nodes(peer)) if first == peer.node}

    def create_token(self, number: int, x: Tensor) -> Token:
        """Return a token before its first visit."""
        return Token(
            number, 0, 0, NO_NODE, 0.0, self.initial_vectors(x), self.initial_counts() if self.carries_counts else None
        )

    def start_nodes(self, peer: Peer) -> list[int]:
        """Return the node where each token starts."""
        return [first_node(peer.seed, k, peer.nodes) for k in range(self.tokens)]

    def create_backups(self, x: Tensor, peer: Peer) -> BackupRecords | None:
        """Return the initial backups; since all models start equal, each node creates those that it keeps."""
        if not self.survive:
            return None
        assert self.chain is not None, "call `for_topology` first"
        starts = self.start_nodes(peer)
        backup_nodes = {first: min(self.chain.neighbors_of(first), default=NO_NODE) for first in {*starts}}
        backups = {
            k: TokenBackup(at, self.create_token(k, x)) for k, at in enumerate(starts) if backup_nodes[at] == peer.node
        }
        own_backup_nodes = {k: backup_nodes[at] for k, at in enumerate(starts) if at == peer.node}
        return BackupRecords.initial(starts, backups, own_backup_nodes)

    def forget(self, state: TokenState, neighbor: int) -> None:
        assert state.custody is not None
        state.custody.record_loss(neighbor)

    def come_back(self, state: TokenState, peer: Peer) -> None:
        assert self.chain is not None
        state.held, state.custody = {}, BackupRecords.after_absence(self.tokens, self.chain.neighbors_of(peer.node))

    def initial_vectors(self, x: Tensor) -> list[Tensor]:
        """Return the vectors of a token at its start: the model, and zeros."""
        return [x.clone(), *(torch.zeros_like(x) for _ in range(self.vector_count - 1))]

    def initial_counts(self) -> Tensor | None:
        """Return `(n,)` counts before the first visit, up to a factor; None if the walk does not use them."""
        assert self.chain is not None, "call `for_topology` first"
        return torch.from_numpy(self.chain.initial_counts()) if self.walk.has_memory else None

    def initial_tally(self, node: int) -> float:
        """Return the initial count of a node that keeps its own."""
        counts = self.initial_counts() if self.counts_at == "nodes" else None
        if counts is None:
            return 0.0
        return log(counts[node]) if self.log_tallies else float(counts[node])

    def steps_per_round(self, nodes: int) -> int:
        return self.tokens * self.visits if self.model_walks else nodes

    def weighted_model(self, state: TokenState, peer: Peer) -> tuple[Tensor, float] | None:  # noqa: ARG002
        if not self.model_walks:  # the nodes' own models are what is trained
            return None
        # In float64, a sum of equal models of float32 is exact.
        total = torch.zeros_like(state.x, dtype=find_widest_dtype(state.x.device))
        for token in state.held.values():
            total.add_(token.x)
        return total, float(len(state.held))

    async def step(self, state: Any, peer: Peer) -> Tensor:
        if state.routes and not self.is_seeded:  # the run resumes with options that need letters
            for number, token in state.held.items():
                token.counts = state.routes[number].token.counts if self.carries_counts else None
            state.routes = []
        self._average_tokens(state.held)
        loss = await self.round_class(self, state, peer).run()
        self.update_node_model(state)
        return loss

    def count_notices(self, state: TokenState) -> tuple[int, int] | None:
        return None if self.is_seeded and not state.notices else (state.notices, state.notice_bytes)

    def kinds(self, x: Tensor) -> tuple[Payload, ...]:
        """Return the payloads of a run by kind, for models like `x: (d,)`."""
        carried = self.carried_tensors(x)
        if self.survive:
            return build_fault_tolerant_message_kinds(carried, self.tokens)
        return build_message_kinds(carried) + (COUNT_MESSAGE_KINDS if self.counts_at == "nodes" else ())

    def carried_tensors(self, x: Tensor) -> list[Tensor]:
        """Return tensors of the shapes and dtypes that a token carries, for models like `x: (d,)`."""
        counts = self.initial_counts() if self.carries_counts else None
        model = describe_rounded(x, self.compression)
        return [model] + [x] * (self.vector_count - 1) + ([] if counts is None else [counts])

    @abstractmethod
    async def visit(self, state: Any, token: Token, peer: Peer) -> Tensor:
        """Take the method's step at the token's holder, in place on the token's vectors; return the loss `()`."""

    def update_node_model(self, state: TokenState) -> None:
        """Set the node's model after a round to that of the highest-numbered token here, whatever their order."""
        if self.model_walks and state.held:
            state.x.copy_(state.held[max(state.held)].x)

    def count_visit(self, counts: Tensor, visit: int, node: int) -> None:  # noqa: ARG002
        """Count a visit in the token's counts `(n,)`."""
        counts[node] += 1

    @property
    def log_tallies(self) -> bool:
        """Whether nodes that keep their own counts store logarithms, which grow more slowly."""
        return False

    def update_tally(self, tally: float, visit: int) -> float:  # noqa: ARG002
        """Return a node's own count, or its logarithm, after visit number `visit` of a token."""
        return tally + 1

    def neighborhood(self, node: int, round: int = 0) -> Neighborhood:
        """Return what a walk needs to know of a node's neighbors in a round."""
        assert self.chain is not None, "call `for_topology` first"
        period = 1 if self.chain.turns is None else self.chain.turns.period
        return _neighborhood(self.chain, node, round if period is None else round % period)

    def _average_tokens(self, tokens_by_number: dict[int, Token]) -> None:
        if self.meeting == "independent" or len(tokens_by_number) < 2:
            return
        tokens = [token for _, token in sorted(tokens_by_number.items())]
        for index in range(self.vector_count):
            vectors = {token.number: token.vectors[index] for token in tokens}
            mean = weighted_sum(dict.fromkeys(vectors, 1 / len(vectors)), vectors, out=tokens[0].vectors[index])
            for token in tokens[1:]:
                token.vectors[index].copy_(mean)


@lru_cache(maxsize=4096)
def _neighborhood(chain: Chain, node: int, turn: int) -> Neighborhood:
    return chain.neighborhood(node, turn)
