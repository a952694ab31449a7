"""What all nodes of a program have in common: the graph, the compression and the seed."""

from dataclasses import dataclass, field
from functools import cached_property
from math import ceil
from typing import Any

import numpy as np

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

MAX_TURNS = 100_000
"""Turns of a graph's schedule after which the search for agreement among the nodes is given up."""
PROBED_NODES = 64
"""Maximum number of nodes whose values `count_mixings` follows; it extrapolates to the others."""


@dataclass(frozen=True, eq=False)
class Network:
    """The graph, compression and seed of a program, and what is computed from them.

    The nodes of a simulation share one object, so that they search for the consensus step only once.
    """

    topology: Topology
    compression: Any  # the configuration of a compressor, as in an experiment file
    seed: int
    _consensus_steps: ConsensusSteps = field(default_factory=ConsensusSteps)
    _mixing_counts: dict[float, int] = field(default_factory=dict)  # by tolerance

    @property
    def has_copies(self) -> bool:
        """Whether the compression sends differences to public copies, which are what neighbors know of a value."""
        return self.compression.name not in ("none", *DTYPES)

    def build_mixer(self, space: Space) -> Mixer:
        """Build the mixer for the compression and for vectors of `space`.

        Raises:
            ConfigError: the graph's mixing weights do not suit the compression.
        """
        if self.compression.name == "none":
            return Exact()
        required_kind = (PublicCopies if self.has_copies else Rounded).mixing
        kind = self.topology.schedule.kind
        if weakest_kind(required_kind, kind) != required_kind:
            raise ConfigError(
                f"the mixing matrix of {self.topology.name} is {kind}, and mixing with {self.compression.name} needs "
                f"one that is {required_kind}; use undirected links, no compression, or `exchange` and a sum of your "
                "own"
            )
        if not self.has_copies:
            return Rounded(compression=self.compression)
        mixer = PublicCopies(compression=self.compression, consensus_step="auto", first_copies="zero")
        return self._consensus_steps.resolve(mixer, self.topology, space)

    def count_mixings(self, tolerance: float) -> int:
        """Return the gossip steps after which nodes differ by at most `tolerance` times any node's largest number."""
        if tolerance not in self._mixing_counts:
            self._mixing_counts[tolerance] = self._simulate_mixings(tolerance)
        return self._mixing_counts[tolerance]

    def _simulate_mixings(self, tolerance: float) -> int:
        nodes = self.topology.nodes
        stride = ceil(nodes / PROBED_NODES)
        shares = np.eye(nodes)[:, ::stride]  # how much each node holds of the first value of each probed node
        weights = np.ones((nodes, 1))  # of push-sum
        for turn in range(MAX_TURNS):
            if weights.all() and stride * np.ptp(shares / weights, axis=0).sum() <= tolerance:
                return turn
            matrix = self.topology.schedule.matrix(turn).sparse
            shares = matrix @ shares
            weights = matrix @ weights
        raise ConfigError(
            f"gossip on {self.topology.name} does not converge to a tolerance of {tolerance:g} within {MAX_TURNS} "
            "steps; use a larger tolerance, a denser graph, or `gather`"
        )

    @cached_property
    def relay_turns(self) -> int:
        """The number of turns after which every node has heard from all nodes, if each passes on what it knows."""
        knows = np.eye(self.topology.nodes, dtype=bool)  # whether node i has heard from node j
        for turn in range(MAX_TURNS):
            if knows.all():
                return turn
            knows |= self.topology.schedule.matrix(turn).pattern @ knows
        raise ConfigError(f"the first {MAX_TURNS} turns of {self.topology.name} do not connect all nodes")
