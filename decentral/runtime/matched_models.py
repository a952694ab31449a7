"""Matches the models of all nodes to that of the first, for the averaged model of an evaluation."""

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


class MatchedModels(NamedTuple):
    """What the hosted nodes contribute to an average, in the order of the first living node's units."""

    models: Mapping[int, Tensor]
    shares: Shares
    permutations: Mapping[int, Permutation]  # of the models, and so of their running statistics
    moved: float  # share of the units, over all other living nodes


def match_models(
    matching: WeightMatching, layout: Layout, driver: Driver, models: Mapping[int, Tensor], shares: Shares
) -> MatchedModels:
    """Match the hosted models `(d,)`, which do not change; all nodes call this together.

    Args:
        shares: summands of the averaged model and their weights, if these are not the models, as with a hub.
    """
    reference = _fetch_first_model(driver, models)
    began = perf_counter()
    permutations = {node: matching.match_vector(x, reference, layout) for node, x in models.items()}
    matched = {node: matching.permute_vector(x, permutations[node], layout) for node, x in models.items()}
    summands = {
        node: (matching.permute_vector(x, matching.match_vector(x, reference, layout), layout) if weight else x, weight)
        for node, (x, weight) in shares.items()
    }
    counts = {node: [float(matching.count_moved(each))] for node, each in permutations.items()}
    # The search may have ended here after one sweep, and take all of them at another node.
    moved = driver.gather(counts, MAX_SWEEPS * (perf_counter() - began))
    living = driver.living_nodes
    share = sum(moved[node][0] for node in living) / (max(len(living) - 1, 1) * matching.unit_count)
    return MatchedModels(matched, summands, permutations, share)


def _fetch_first_model(driver: Driver, models: Mapping[int, Tensor]) -> Tensor:
    driver.gather({node: [0.0] for node in models})  # after which all agree on who lives
    while True:
        first = driver.living_nodes[0]
        masked = {node: to_summation_dtype(x if node == first else torch.zeros_like(x)) for node, x in models.items()}
        model = driver.mean(masked, {node: float(node == first) for node in models})
        if first in driver.living_nodes:
            return model
