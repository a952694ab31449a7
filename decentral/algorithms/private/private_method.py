"""What private methods share: their budget, the noise that it requires, and the noisy mean over all nodes."""

import math
import secrets
from abc import abstractmethod
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal, Self

from pydantic import Field
from torch import Tensor

from decentral.algorithms.private.accountant import Adjacency, Release, compute_epsilon, find_noise
from decentral.algorithms.private.clipped_sum import ClippedSum
from decentral.algorithms.private.random_source import RandomSource
from decentral.config.options import Internal
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class PrivateMethod(Algorithm):
    """A centralized method that learns of the samples only by one noisy mean of clipped vectors in each round."""

    needs_samples: ClassVar[bool] = True
    is_private: ClassVar[bool] = True
    limits: ClassVar[Limits] = {
        Guarantee.BATCH_GROWTH: (
            "would leak information about its samples through the batch size, which no noise protects"
        ),
        Guarantee.SAMPLE_ORDER: "chooses its samples itself, as its privacy accounting requires",
    }
    centralized: ClassVar[bool] = True

    epsilon: Annotated[float | None, Field(gt=0)] = None
    """Privacy budget of one run, which determines the noise. Set either this or `noise`."""
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
    """The delta of (epsilon, delta)-differential privacy. It should be far below 1 divided by the number of training
    samples."""
    noise: Annotated[float | None, Field(ge=0)] = None
    """Noise multiplier, which determines epsilon: the standard deviation of the noise on a sum of gradients, divided by
    `clip`."""
    clip: Annotated[float | None, Field(gt=0)] = 1.0
    """Clipping threshold for the norm of a per-sample gradient. null disables it, and requires `noise: 0`."""
    adjacency: Adjacency = "replace"
    """Which data sets count as adjacent. `replace`: one sample is replaced by any other. `remove`: one sample is
    omitted from all sums, which needs about half the noise."""
    trust: Literal["nodes", "nobody"] = "nodes"
    """Who is trusted. `nodes`: each node adds a part of the noise, so only the mean over all nodes is private, and you
    must trust the nodes and the network. `nobody`: each node adds the full noise."""
    randomness: Literal["secret", "seed"] = "secret"
    """Source of randomness for noise and sampling. `secret`: the operating system. `seed`: the run's seed, which is
    reproducible but not private."""

    samples: Internal[tuple[int, ...]] = ()  # by node
    batch_sizes: Internal[tuple[int, ...]] = ()  # by node, the mean number of samples in a round
    multiplier: Internal[float] = math.nan  # `noise`, given or found

    @abstractmethod
    def describe_round(self, round: int) -> Release:
        """Return the sampling rate and noise of a round; of nodes that differ, the highest rate and the least noise."""

    @abstractmethod
    def count_releases(self, rounds: int) -> Counter[Release]:
        """Count the results of `describe_round` in a run."""

    def for_run(self, rounds: int, samples: Sequence[int], batch_sizes: Sequence[int]) -> Self:
        """Return the method with the noise for a run, whose nodes have these numbers of samples and batch sizes.

        Raises:
            ConfigError: the options contradict each other, or no noise suffices.
        """
        if (self.epsilon is None) == (self.noise is None):
            found = "neither epsilon nor noise" if self.noise is None else "epsilon and noise"
            raise ConfigError(f"found {found}; give one of them, such as epsilon: 3, and the other follows")
        if self.clip is None and self.noise != 0:
            raise ConfigError("found clip: null, but the noise is a multiple of clip; give a norm, or set noise: 0")
        sized = replace(self, samples=tuple(samples), batch_sizes=tuple(map(min, samples, batch_sizes)))
        return replace(sized, multiplier=sized.calibrate(rounds, self.epsilon) if self.epsilon else self.noise or 0.0)

    def calibrate(self, rounds: int, epsilon: float) -> float:
        """Return the noise multiplier with which some rounds spend at most epsilon."""
        return find_noise(lambda noise: self.account(replace(self, multiplier=noise).count_releases(rounds)), epsilon)

    def account(self, releases: Counter[Release]) -> float:
        """Return the epsilon of some releases."""
        return compute_epsilon(releases, self.delta, self.adjacency)

    async def release_mean(
        self, at: Tensor, radius: Tensor | float | None, peer: Peer, before: Tensor | None = None
    ) -> Tensor:
        """Return the noisy mean `(d,)` over all nodes of clipped gradients, or of their changes since `before`."""
        is_secret, size = self.randomness == "secret", self.batch_sizes[peer.node]
        key = secrets.token_bytes(32) if is_secret else f"{peer.seed} {peer.node} {peer.round} ".encode()
        source = RandomSource(key)
        # Divide by the expected number of samples: the number that was drawn is not private.
        mean = await ClippedSum(at, radius, size / self.samples[peer.node], source, before, self.multiplier != 0) / size
        if radius is not None and not at.is_meta:
            divisor = size if self.trust == "nobody" else min(self.batch_sizes) * math.sqrt(peer.nodes)
            deviation = self.describe_round(peer.round).noise * radius / divisor
            mean += deviation * source.draw_normal("noise", len(at)).to(at)
        return await peer.all_reduce(mean)


def withhold_loss(x: Tensor) -> Tensor:
    """Return what a step gives in place of its loss, which is not private: 0, or NaN if `x: (d,)` has diverged."""
    return (0 * x).sum()
