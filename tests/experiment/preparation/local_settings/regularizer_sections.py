"""Sections for each regularizer."""

REGULARIZERS = ["ghost-noise", {"name": "spectral", "strength": 0.3}, {"name": "wasserstein", "strength": 0.1}]
