"""The kernels of random walks with memory as dense matrices, against which their steps are tested."""

from math import inf

import numpy as np

from decentral.topology.analysis.walk_analysis import transition_matrix
from decentral.topology.walks import walk_steps
from decentral.topology.walks.markov_chain import Chain
from decentral.topology.walks.random_walk import KERNELS
from decentral.topology.walks.walk_steps import Floats


def kernel_matrix(chain: Chain, counts: Floats) -> Floats:
    """Return K[x] `(n, n)` at the counts x as a dense array; P itself for a walk without memory."""
    P, alpha = transition_matrix(chain).toarray(), chain.walk.alpha
    excess = np.log(counts) - chain.log_target
    match KERNELS[chain.walk.kernel].kind:
        case walk_steps.SELF_REPELLENT:
            weights = np.where(P > 0, -alpha * excess, -inf)
            weights = P * np.exp(weights - weights.max(axis=1, keepdims=True))
            return np.asarray(weights / weights.sum(axis=1, keepdims=True))
        case walk_steps.HISTORY_DRIVEN:
            degrees = np.diff(chain.starts)
            rows = np.repeat(np.arange(chain.n), degrees)
            log_rates = chain.log_rates - alpha * (excess[chain.neighbors] - excess[rows])
            K = np.zeros((chain.n, chain.n))
            K[rows, chain.neighbors] = np.exp(np.minimum(log_rates, 0)) / degrees[rows]
            return np.asarray(K + np.diag(1 - K.sum(axis=1)))
        case _:
            return np.asarray(P)
