"""Search for the consensus step gamma of compressed gossip, by CHOCO-Gossip on the run's own graph before the run:

    q_i = C(x_i - h_i);    h_i += q_i;    x_i += gamma sum_j w_ij (h_j - h_i)

x starts normally distributed and h at 0. C is the run's compressor, W its mixing matrices in the order of its schedule.
Of 20 gammas from 0.001 to 1, evenly spaced in the logarithm, the search returns the one that reduces fastest

    E = sum_i |x_i - xbar|^2 + |x_i - h_i|^2

Koloskova et al. 2019 (arXiv:1902.00340) tune gamma likewise; their theorem guarantees a value about 1000 times smaller.
The search begins with the largest gamma and ends after three in a row without improvement. A trial stops early if E
grows, or is clearly above the best trial's after a quarter of the steps. On one core the search took 1.6 s for a ring
of 16 nodes, 8 s for 64, 10 s for 256 and 40 s for 1000; for a complete graph of 1000 nodes it takes minutes.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from decentral.compression import CompressorSpec, build_compressor, to_section
from decentral.compression.compressor import Compressor, Space
from decentral.compression.random_key import RandomKey
from decentral.compression.reduced_space import REDUCED_SIZE, estimate_contraction, reduce_compression
from decentral.compression.stacking import stack_compressor
from decentral.errors import ConfigError, DivergedError
from decentral.topology.topology import Topology

Array = np.ndarray[Any, Any]

GRID: tuple[float, ...] = tuple(np.logspace(-3, 0, 20).tolist())
PATIENCE = 3
"""Number of gammas in a row without improvement after which the search ends."""
SENDS_PER_NUMBER = 10
"""Mean number of times that a trial sends each number."""
_MIN_STEPS, _MAX_STEPS = 500, 1000
"""Bounds on the steps of a trial."""
LARGE_GRAPH, REDUCED_SIZE_ON_LARGE_GRAPH = 64, 400
"""With more nodes than this, models have this many numbers, and trials proportionally fewer steps, at least 250."""
_CHECK_INTERVAL = 25
_MAX_GROWTH, _MAX_LAG = 3.0, 1.5
"""Largest ratio of E to its minimum in the same trial, and to E in the best trial."""
_IGNORED_ERROR = 0.1
"""Share of the initial E below which growth is ignored, since sign compression makes E fluctuate there."""
_CONVERGED_ERROR = 1e-10
"""Share of the initial E at which a trial ends, near the precision of float32."""


class Trial(NamedTuple):
    """The trial of one gamma: E after every 25 steps, as a share of the initial E."""

    gamma: float
    remaining_errors: tuple[float, ...]
    stop_reason: str = ""  # empty if the trial ran to its end

    @property
    def steps(self) -> int:
        return _CHECK_INTERVAL * len(self.remaining_errors)

    @property
    def rate(self) -> float:
        """Factor by which a step multiplies E, the geometric mean over all steps; 1 if the trial was stopped."""
        return 1.0 if self.stop_reason else float(self.remaining_errors[-1] ** (1 / self.steps))

    @property
    def outcome(self) -> str:
        return self.stop_reason or f"leaves {self.remaining_errors[-1]:.1e} of the error after {self.steps} steps"


@dataclass(frozen=True)
class SearchResult:
    """The result of a search.

    Attributes:
        gamma: the consensus step.
        trials: the trials, from the largest gamma on.
        scale: factor from the best trial's gamma to `gamma`; 1 unless the search sent a larger share than the run.
    """

    gamma: float
    trials: tuple[Trial, ...]
    scale: float = 1.0

    def __str__(self) -> str:
        """Explain the choice of gamma in a few words."""
        scaled = f", times {self.scale:.3g} since less of the real model is sent" if self.scale != 1 else ""
        return f"of {len(self.trials)} values tried, it made simulated nodes agree fastest{scaled}"


def find_consensus_step(graph: Topology, compression: CompressorSpec, space: Space) -> SearchResult:
    """Search for the consensus step of a compressor on a graph.

    Args:
        graph: topology of the nodes.
        compression: compression of their messages.
        space: space of the model's vectors; the search uses a smaller one (`reduce_compression`).

    Raises:
        ConfigError: no gamma leads to consensus, or the compressor's error may exceed its input.
    """
    section = to_section(compression)
    smaller = reduce_compression(
        section, space, REDUCED_SIZE if graph.nodes <= LARGE_GRAPH else REDUCED_SIZE_ON_LARGE_GRAPH
    )
    compressor = build_compressor(smaller.section, smaller.space)
    gossip = _Gossip(graph, compressor, count_steps(estimate_contraction(compressor), graph.nodes))
    trials = tuple(_run_trials(gossip))
    best = min(trials, key=lambda trial: trial.rate)
    if best.rate >= 1:
        raise ConfigError(
            f"no consensus step from {GRID[0]:g} to {GRID[-1]:g} leads to consensus on {graph.name} with "
            f"{section.name}; send more, or set consensus_step",
            section.path or None,
        )
    return SearchResult(best.gamma * smaller.scale, trials, smaller.scale)


def count_steps(share: float, nodes: int) -> int:
    """Return the maximum number of steps of a trial, for the share of the numbers that a message keeps."""
    steps = min(max(int(SENDS_PER_NUMBER / share), _MIN_STEPS), _MAX_STEPS)
    return min(steps, max(250, _MAX_STEPS * LARGE_GRAPH // nodes))


def _run_trials(gossip: "_Gossip") -> Iterator[Trial]:
    best = Trial(0.0, (1.0,))
    without_improvement = 0
    for gamma in reversed(GRID):
        yield (trial := gossip.run_trial(gamma, best))
        if trial.rate < best.rate:
            best = trial
            without_improvement = 0
        elif best.gamma:
            without_improvement += 1
        if without_improvement == PATIENCE:
            return


class _Gossip:
    """CHOCO-Gossip of all nodes in one process. No message is decoded, since encoding adds the same values to h."""

    def __init__(self, graph: Topology, compressor: Compressor, steps: int) -> None:
        self._compressor = stack_compressor(compressor, graph.nodes) or compressor
        self._message = self._compressor.allocate_message()
        self._number: Any = np.float64 if compressor.space.dtype == torch.float64 else np.float32
        self._steps = steps
        turns = min(graph.schedule.period or steps, steps)
        self._mixings = [_to_fast_matrix(graph.schedule.matrix(turn).sparse, self._number) for turn in range(turns)]
        # The seed is fixed, so that every process finds the same gamma.
        drawn = np.random.default_rng(0).standard_normal((graph.nodes, compressor.space.size))
        self._starts: Array = drawn.astype(self._number)

    def run_trial(self, gamma: float, best: Trial) -> Trial:
        """Run the trial of one gamma, and stop it if it diverges or falls behind the best."""
        x = self._starts.copy()
        h = np.zeros_like(self._starts)
        models, copies = (torch.from_numpy(array).view(-1, self._compressor.space.size) for array in (x, h))
        memories = [self._compressor.init_memory(RandomKey(0, 0, i)) for i in range(len(models))]
        senders = [*zip(models, copies, memories, strict=True)]
        initial_error = _error(x, h)
        errors = [1.0]
        with np.errstate(over="ignore", invalid="ignore"):
            for step in range(self._steps):
                unsendable = not self._send(senders, step)
                x += self._number(gamma) * (self._mixings[step % len(self._mixings)] @ h - h)
                if (step + 1) % _CHECK_INTERVAL == 0 or unsendable:
                    errors.append(_error(x, h) / initial_error)
                    if unsendable or not errors[-1] <= max(_IGNORED_ERROR, _MAX_GROWTH * min(errors)):
                        return Trial(gamma, tuple(errors[1:]), "diverges")
                    if self._is_behind(errors[1:], best):
                        return Trial(gamma, tuple(errors[1:]), f"is behind after {step + 1} steps")
                    if errors[-1] < _CONVERGED_ERROR:
                        break
        return Trial(gamma, tuple(errors[1:]))

    def _is_behind(self, errors: Sequence[float], best: Trial) -> bool:
        if not best.gamma or 4 * _CHECK_INTERVAL * len(errors) < self._steps:
            return False
        return (
            len(errors) > len(best.remaining_errors) or errors[-1] > _MAX_LAG * best.remaining_errors[len(errors) - 1]
        )

    def _send(self, senders: Sequence[tuple[Tensor, Tensor, Tensor | None]], step: int) -> bool:
        """Compute h += C(x - h) for each x, h and memory; return False if some numbers cannot be sent."""
        try:
            for node, (x, h, memory) in enumerate(senders):
                self._compressor.encode_difference(x, h, self._message, RandomKey(0, step, node), memory=memory)
        except DivergedError:
            return False
        return True


def _error(x: Array, h: Array) -> float:
    """Compute E."""
    disagreement = x - x.mean(axis=0)
    copy_error = x - h
    return float(np.vdot(disagreement, disagreement)) + float(np.vdot(copy_error, copy_error))


def _to_fast_matrix(W: Any, number: Any) -> Any:
    """Return W in the format that multiplies faster: dense if more than 1/8 of it is filled."""
    return (W.toarray() if W.nnz > W.shape[0] ** 2 // 8 else W).astype(number)
