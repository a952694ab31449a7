"""Ranking of the gallery's topologies by the predicted rate of D-SGD, per round or per second.

The ranking uses n_W, not the spectral gap. The gap describes the last remaining disagreement, long after a gradient has
stopped to matter at usual learning rates: two cliques joined by one edge have a tiny gap, and nearly the variance
reduction of a whole clique.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import inf, log
from pathlib import Path

from decentral.config.loading import validate_sections
from decentral.errors import ConfigError
from decentral.topology import gallery
from decentral.topology.analysis.contraction import collect_matrices, compute_contraction
from decentral.topology.analysis.effective_neighbors import compute_effective_neighbors
from decentral.topology.analysis.quadratic_rates import DEFAULT_NOISE, QuadraticRates
from decentral.topology.analysis.traffic import Traffic, compute_traffic
from decentral.topology.topology import Topology


@dataclass(frozen=True)
class LinkProfile:
    """Message size and link properties that determine the duration of a round."""

    model_bytes: float  # of a message
    rate_bit_s: float  # of every node's link, in each direction
    latency_s: float  # one way

    def predict_round_seconds(self, traffic: Traffic) -> float:
        """Return the duration of a round: the busiest node's messages share its link, and all are in flight at once."""
        return traffic.round_messages * self.model_bytes * 8 / self.rate_bit_s + self.latency_s


@dataclass(frozen=True)
class Criterion:
    """What to rank by: n_W at `gamma`, else the predicted rate."""

    gamma: float | None = None
    learning_rate: float | None = None  # of the predicted rate; None: each topology's best
    noise: float = DEFAULT_NOISE  # zeta of the quadratic
    link: LinkProfile | None = None  # rank by the rate per second; None: per round


@dataclass(frozen=True)
class RankedTopology:
    """An entry of the ranking. `score` is the value ranked by: n_W, convergence per round, or -ln(1 - rate) per
    second."""

    name: str
    messages: int  # of the busiest node in a round
    gap: float
    neighbors: float  # n_W of the worst node, or of the mean node, at `gamma`
    gamma: float
    learning_rate: float
    rate: float | None  # None: unknown at this learning rate
    largest_stable: float  # infinite: all up to 2
    round_s: float | None
    score: float | None
    rates: QuadraticRates


@dataclass(frozen=True)
class OmittedTopology:
    """A topology of the gallery that is not ranked, with the reason."""

    name: str
    reason: str


def rank_topologies(
    names: Iterable[str], nodes: int, degree_max: int | None, criterion: Criterion
) -> tuple[list[RankedTopology], list[OmittedTopology]]:
    """Rank the gallery's topologies of `nodes` nodes with default options, best first; return the omitted ones as well.

    Args:
        degree_max: largest number of messages that a node may send or receive in a round.
    """
    entries, omitted = [], []
    for name in names:
        try:
            topology = gallery.load(validate_sections(topology=name).topology, nodes, Path())
            entries.append(_evaluate_topology(name, topology, degree_max, criterion))
        except ConfigError as error:
            omitted.append(OmittedTopology(name, gallery.extract_reason(error, nodes)))
    entries.sort(key=lambda entry: (inf if entry.score is None else -entry.score, entry.messages, entry.name))
    return entries, omitted


def explain_ranking(entries: Sequence[RankedTopology], criterion: Criterion) -> str:
    """Describe the criterion, with the entry that the gap ranks farthest below its rank by n_W or rate per round."""
    by_gap = sorted(entries, key=lambda entry: -entry.gap)
    by_rate = sorted(
        entries, key=lambda entry: -(entry.neighbors if criterion.gamma is not None else entry.rate or -inf)
    )
    names = [[entry.name for entry in order] for order in (by_rate, by_gap)]
    name = max(names[0], key=lambda name: names[1].index(name) - names[0].index(name))
    rank_by_rate, rank_by_gap = (order.index(name) + 1 for order in names)
    example = ""
    if rank_by_gap > rank_by_rate:
        criterion_text = "by n_W" if criterion.gamma is not None else "by convergence per round"
        example = (
            f": {name}, number {rank_by_rate} {criterion_text}, is number {rank_by_gap} of {len(entries)} by the gap"
        )
    if criterion.gamma is not None:
        score = "n_W"
    else:
        score = "convergence per round" if criterion.link is None else "convergence per second"
    return (
        f"ranked by {score}, not by the spectral gap, which describes only the last remaining disagreement{example}; "
        "n_W is the number of nodes whose gradients are averaged while they matter"
    )


def _evaluate_topology(name: str, topology: Topology, degree_max: int | None, criterion: Criterion) -> RankedTopology:
    turns = collect_matrices(topology.schedule)
    traffic = compute_traffic(topology, turns)
    if degree_max is not None and traffic.messages_busiest > degree_max:
        raise ConfigError(f"its busiest node has {traffic.messages_busiest} neighbors in a round, above {degree_max}")
    found = compute_effective_neighbors(topology, turns)
    rates = QuadraticRates(found, criterion.noise)
    best = rates.find_best()
    learning_rate = criterion.learning_rate or best.learning_rate
    rate = rates.rate(learning_rate) if criterion.learning_rate else best.rate
    gamma = criterion.gamma
    if gamma is None:
        gamma = min(max(0.0, (1 - learning_rate) ** 2 / (1 - rate)), 1 - 1e-9) if rate is not None else 0.0
    neighbor_count = found.at(gamma)
    if neighbor_count is None:
        raise ConfigError(f"n_W cannot be computed at gamma={gamma:g}, since gossip on it is too slow")
    neighbors = neighbor_count.mean if neighbor_count.worst is None else neighbor_count.worst
    round_s = None if criterion.link is None else criterion.link.predict_round_seconds(traffic)
    return RankedTopology(
        name=name,
        messages=traffic.messages_busiest,
        gap=compute_contraction(topology.schedule, turns, count_rounds=False).gap,
        neighbors=neighbors,
        gamma=gamma,
        learning_rate=learning_rate,
        rate=rate,
        largest_stable=best.largest_stable,
        round_s=round_s,
        score=neighbors if criterion.gamma is not None else _score(rate, round_s),
        rates=rates,
    )


def _score(rate: float | None, round_s: float | None) -> float | None:
    if rate is None or round_s is None:
        return rate
    per_round = -log(1 - rate) if rate < 1 else inf
    return per_round / round_s if round_s > 0 else inf
