"""What all nodes of a program have in common: the graph, the compression and the seed."""

from dataclasses import dataclass, field
from functools import cached_property
from math import ceil
from typing import Any

import numpy as np
from scipy.sparse import csr_array

from decentral.algorithms.mixers.exact import Exact
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.mixers.public_copies import PublicCopies
from decentral.algorithms.mixers.rounded import Rounded
from decentral.algorithms.sixteen_bits import DTYPES
from decentral.compression import Space
from decentral.errors import ConfigError
from decentral.runtime.planning.consensus_step import ConsensusSteps
from decentral.topology.schedule import weakest_kind
from decentral.topology.topology import Topology

MOST_TURNS = 100_000
PROBED_NODES = 64


@dataclass(frozen=True, eq=False)
class Network:
    """The nodes of a simulation share one, so that they search for the consensus step only once."""

    topology: Topology
    compression: Any  # the section of a compressor
    seed: int
    _searches: ConsensusSteps = field(default_factory=ConsensusSteps)
    _mixings: dict[float, int] = field(default_factory=dict)  # by tolerance

    @property
    def has_copies(self) -> bool:
        """Whether messages are differences to public copies."""
        return self.compression.name not in ("none", *DTYPES)

    def build_mixer(self, space: Space) -> Mixer:
        """Build the mixer of the compression; raise ConfigError if the graph's weights do not suit it."""
        if self.compression.name == "none":
            return Exact()
        kind = PublicCopies if self.has_copies else Rounded
        found = self.topology.schedule.kind
        if weakest_kind(kind.mixing, found) != kind.mixing:
            raise ConfigError(
                f"the mixing matrix of {self.topology.name} is {found}, and mixing with {self.compression.name} needs "
                f"one that is {kind.mixing}; use undirected links, no compression, or `exchange` and a sum of your own"
            )
        if not self.has_copies:
            return Rounded(compression=self.compression)
        mixer = PublicCopies(compression=self.compression, consensus_step="auto", first_copies="zero")
        return self._searches.resolve(mixer, self.topology, space)

    def count_mixings(self, tolerance: float) -> int:
        """Count the turns after which nodes differ by at most `tolerance` times the largest number of any."""
        if tolerance not in self._mixings:
            nodes = self.topology.nodes
            schedule = self.topology.schedule
            stride = ceil(nodes / PROBED_NODES)
            shares = np.eye(nodes)[:, ::stride]
            weights = np.ones((nodes, 1))
            for turn in range(MOST_TURNS):
                if weights.all() and stride * np.ptp(shares / weights, axis=0).sum() <= tolerance:
                    return self._mixings.setdefault(tolerance, turn)
                shares, weights = (schedule.matrix(turn).sparse @ each for each in (shares, weights))
            raise ConfigError(
                f"gossip on {self.topology.name} does not agree to {tolerance:g} within {MOST_TURNS} steps; give a "
                "larger tolerance or a denser graph, or use `gather`"
            )
        return self._mixings[tolerance]

    @cached_property
    def relay_turns(self) -> int:
        """The turns after which every node has heard of all, if each passes on what it knows."""
        knows = np.eye(self.topology.nodes, dtype=bool)
        for turn in range(MOST_TURNS):
            if knows.all():
                return turn
            links = self.topology.schedule.matrix(turn).sparse
            knows |= csr_array((np.ones(links.nnz, bool), links.indices, links.indptr), links.shape) @ knows
        raise ConfigError(f"the first {MOST_TURNS} turns of {self.topology.name} do not connect all nodes")
