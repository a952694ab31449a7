"""The analysis that `decentral topology explain` prints, as one document."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from decentral.errors import ConfigError
from decentral.topology.analysis.compatibility import Compatibility, assess_methods
from decentral.topology.analysis.effective_neighbors import NeighborCount, compute_effective_neighbors
from decentral.topology.analysis.quadratic_rates import DEFAULT_NOISE, BestRate, QuadraticRates, check_noise
from decentral.topology.analysis.summary import TopologyAnalysis, analyze_topology, replace_nonfinite
from decentral.topology.analysis.traffic import Traffic, compute_traffic
from decentral.topology.topology import Topology

GAMMAS = (0.5, 0.9, 0.95, 0.99, 0.999)
LEARNING_RATES = tuple(float(f"{rate:.3g}") for rate in np.logspace(-3, 0, 31))


@dataclass(frozen=True)
class Explanation:
    """Results of the analysis of a topology.

    If n_W is undefined, `neighbors`, `curve` and `best` are empty or None and `method` gives the reason; else `method`
    says how n_W was computed. In `curve` a rate is None if n_W is unknown at the gamma that its learning rate requires.
    """

    analysis: TopologyAnalysis
    traffic: Traffic
    compatibilities: Sequence[Compatibility]
    noise: float
    method: str
    neighbors: Sequence[tuple[float, NeighborCount | None]] = ()
    curve: Sequence[tuple[float, float | None]] = ()
    best: BestRate | None = None
    rates: QuadraticRates | None = None

    def rates_near_best(self, shares: Sequence[float]) -> list[tuple[float, float | None]]:
        """Return the learning rates at some multiples of the best one, each with its rate."""
        if self.best is None or self.rates is None:
            return []
        learning_rates = [share * self.best.learning_rate for share in shares]
        return [(learning_rate, self.rates.rate(learning_rate)) for learning_rate in learning_rates]

    def as_dict(self, model_bytes: float | None = None) -> dict[str, Any]:
        """Return the fields for JSON, with None for infinite and unknown values."""
        best = self.best and replace_nonfinite(asdict(self.best))
        traffic = {
            "messages_per_node_and_round": self.traffic.messages_mean,
            "messages_busiest": self.traffic.messages_busiest,
        }
        if model_bytes is not None:
            traffic["bytes_per_node_and_round"] = self.traffic.messages_mean * model_bytes
            traffic["bytes_busiest"] = self.traffic.messages_busiest * model_bytes
        return {
            **self.analysis.as_dict(),
            **traffic,
            "effective_neighbors": [
                {"gamma": gamma, "mean": found and found.mean, "worst": found and found.worst}
                for gamma, found in self.neighbors
            ],
            "effective_neighbors_method": self.method,
            "noise": self.noise,
            "best": best,
            "rates": [{"lr": learning_rate, "rate": rate} for learning_rate, rate in self.curve],
            "methods": [asdict(compatibility) for compatibility in self.compatibilities],
        }


def explain_topology(topology: Topology, noise: float = DEFAULT_NOISE) -> Explanation:
    """Analyze a topology; `noise` is zeta of the random quadratic (see quadratic_rates.py).

    Raises:
        ConfigError: noise is not above 1.
    """
    check_noise(noise)
    analysis = analyze_topology(topology)
    common = analysis, compute_traffic(topology), assess_methods(topology, analysis), noise
    try:
        neighbors = compute_effective_neighbors(topology)
    except ConfigError as error:
        return Explanation(*common, str(error))
    rates = QuadraticRates(neighbors, noise)
    return Explanation(
        *common,
        neighbors.method,
        [(gamma, neighbors.at(gamma)) for gamma in GAMMAS],
        [(learning_rate, rates.rate(learning_rate)) for learning_rate in LEARNING_RATES],
        rates.find_best(),
        rates,
    )
