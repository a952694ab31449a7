"""Changes to a model, for any PyTorch loop: regularizers, sparsity, and weight matching."""

from decentral.nn.core_subnetwork import CoreSubnetwork, add_low_rank
from decentral.nn.dynamic_pruning import DynamicPruning
from decentral.nn.ghost_noise import GhostNoise, add_ghost_noise
from decentral.nn.penalties import SpectralPenalty, WassersteinPenalty
from decentral.nn.rank_pruning import RankPruning
from decentral.nn.sparse_training import SparseTraining
from decentral.nn.weight_matching import WeightMatching

__all__ = [
    "CoreSubnetwork",
    "DynamicPruning",
    "GhostNoise",
    "RankPruning",
    "SparseTraining",
    "SpectralPenalty",
    "WassersteinPenalty",
    "WeightMatching",
    "add_ghost_noise",
    "add_low_rank",
]
