"""Match the models of all nodes to the first living node's model, before an evaluation averages them.

Weight matching permutes a model's hidden units, without changing its function, so that they fit those of a reference.
The hosted nodes are those that this process runs: one in a real rank, and all of them in a simulator.
"""

from collections.abc import Mapping
from time import perf_counter
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.interface.peer import Layout
from decentral.nn.permutation_search import MAX_SWEEPS, Permutation
from decentral.nn.weight_matching import WeightMatching
from decentral.runtime.averaged_model import to_summation_dtype
from decentral.runtime.drivers.driver import Driver

Shares = Mapping[int, tuple[Tensor, float]]
"""By node: its summand `(d,)` of the averaged model, and the weight of that summand."""


class MatchedModels(NamedTuple):
    """What the hosted nodes contribute to an average, with units permuted to fit the first living node's model."""

    models: Mapping[int, Tensor]
    shares: Shares
    permutations: Mapping[int, Permutation]  # applied to each model; the caller applies them to its buffers
    moved: float  # share of the units that have moved, over all living nodes but the first


def match_models(
    matching: WeightMatching, layout: Layout, driver: Driver, models: Mapping[int, Tensor], shares: Shares
) -> MatchedModels:
    """Return permuted copies of the hosted nodes' models. All nodes call this together.

    Args:
        layout: the place of each parameter in a model's flat vector.
        models: the flat vector `(d,)` of each hosted node; it is not changed.
        shares: summands of the averaged model and their weights, where these are not the models, as with a hub.
    """
    reference = _fetch_first_model(driver, models)
    began = perf_counter()
    permutations = {node: matching.match_vector(x, reference, layout) for node, x in models.items()}
    matched = {node: matching.permute_vector(x, permutations[node], layout) for node, x in models.items()}
    summands = {}
    for node, (summand, weight) in shares.items():
        if weight:
            permutation = matching.match_vector(summand, reference, layout)
            summands[node] = (matching.permute_vector(summand, permutation, layout), weight)
        else:
            summands[node] = (summand, weight)
    counts = {node: [float(matching.count_moved(permutation))] for node, permutation in permutations.items()}
    # The search may have ended after one sweep here, while another node needs all sweeps.
    patience_s = MAX_SWEEPS * (perf_counter() - began)
    moved = driver.gather(counts, patience_s)
    living = driver.living_nodes
    moved_share = sum(moved[node][0] for node in living) / (max(len(living) - 1, 1) * matching.unit_count)
    return MatchedModels(matched, summands, permutations, moved_share)


def _fetch_first_model(driver: Driver, models: Mapping[int, Tensor]) -> Tensor:
    """Return the first living node's model on all nodes. If that node dies meanwhile, the next node's is taken."""
    driver.gather({node: [0.0] for node in models})  # after a collective, all nodes agree on which nodes live
    while True:
        first = driver.living_nodes[0]
        # A mean in which only the first node has any weight serves as a broadcast.
        masked = {node: to_summation_dtype(x if node == first else torch.zeros_like(x)) for node, x in models.items()}
        model = driver.mean(masked, {node: 1.0 if node == first else 0.0 for node in models})
        if first in driver.living_nodes:
            return model
