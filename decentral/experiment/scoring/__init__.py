"""Measurements of models and data, which do not count as training time.

Begin with `evaluation.py`, which scores the nodes' models and their average between rounds.

- `node_evaluation.py` replaces it in runs without an averaged model; `site_evaluation.py` adds the sites' own scores.
- `diagnostics.py` and `sharpness.py` compute the optional diagnostics of an evaluation.
- `data_distribution.py` and `gradient_noise.py` describe the data and its gradients before training.
- `privacy_claims.py` states a run's differential privacy, and `token_recovery.py` restores lost tokens at its end.
"""
