"""Changes to a model that need nothing but torch: regularizers, sparsity, and weight matching."""

from decentral.nn.weight_matching import WeightMatching

__all__ = ["WeightMatching"]
