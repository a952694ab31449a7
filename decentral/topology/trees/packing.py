"""Weighted spanning trees, among which an all-reduce divides its message.

Each tree gets a part of the message in proportion to its weight. The part is summed toward the root, and the result
travels back down. With D the largest depth of all trees, a node at depth d sends up in hop D - d, and down to its
children in hop D + d. Each part is cut into S equal slices, and slice s takes hop h in stage s + h of S + 2D - 1.
"""

import json
import math
from dataclasses import dataclass
from functools import cached_property
from typing import Self

import numpy as np

from decentral.topology.trees.network import Floats, Integers

MAX_SLICES = 64
STAGE_OVERHEAD_S = 2e-4
"""Seconds that a stage costs beside its latency and its bytes."""


@dataclass(frozen=True, eq=False)
class Packing:
    """Rooted spanning trees, with the share of the message that each carries."""

    parents: Integers  # (trees, nodes), -1 at the root
    weights: Floats  # (trees,) with sum 1
    excess_s_per_byte: float = 0.0
    """Seconds for each byte of the message that unbalanced hops cost without pipelining, on the planned network."""
    latency_s: float = 0.0
    """The largest latency of the trees' edges, on the planned network."""

    @cached_property
    def depths(self) -> Integers:
        """(trees, nodes) distance of each node from the root."""
        return compute_depths(self.parents)

    @cached_property
    def depth(self) -> int:
        """The largest depth of all trees; 0 for one node."""
        return int(self.depths.max())

    @cached_property
    def has_all_stars(self) -> bool:
        """Whether tree i is the star of node i, for each node, and needs no slices. A hop is then an all-to-all."""
        trees, nodes = self.parents.shape
        is_rooted_in_order = trees == nodes and bool((self.parents.diagonal() < 0).all())
        return is_rooted_in_order and self.depth == 1 and not self.excess_s_per_byte

    def count_slices(self, nbytes: int) -> int:
        """Return into how many slices each part of a message of `nbytes` in all is cut for pipelining.

        S slices divide the excess time by about S and add S - 1 stages, so the best S is the root of their ratio.
        """
        ratio = self.excess_s_per_byte * nbytes / (self.latency_s + STAGE_OVERHEAD_S)
        return min(max(round(math.sqrt(ratio)), 1), MAX_SLICES)

    def list_neighbors(self, node: int) -> list[int]:
        """Return the nodes that are a node's parent or child in any tree, in ascending order."""
        children = np.flatnonzero((self.parents == node).any(axis=0))
        return sorted({*children.tolist(), *self.parents[:, node].tolist()} - {-1})

    def count_neighbors(self, node: int) -> Integers:
        """Return `(trees,)`, a node's neighbors in each tree. It sends the tree's part once to each of them."""
        degrees: Integers = (self.parents == node).sum(axis=1) + (self.parents[:, node] >= 0)
        return degrees

    def count_copies(self, node: int) -> float:
        """Return how many copies of the whole message a node sends in one all-reduce. It receives as many."""
        return math.fsum(self.weights * self.count_neighbors(node))

    def to_json(self) -> str:
        """Return the text from which `parse` restores this packing exactly."""
        fields = {
            "parents": self.parents.tolist(),
            "weights": self.weights.tolist(),
            "excess_s_per_byte": self.excess_s_per_byte,
            "latency_s": self.latency_s,
        }
        return json.dumps(fields, separators=(",", ":"))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the packing that `to_json` wrote."""
        fields = json.loads(text)
        parents = np.array(fields["parents"], dtype=np.int64)
        weights = np.array(fields["weights"], dtype=np.float64)
        return cls(parents, weights, fields["excess_s_per_byte"], fields["latency_s"])


def compute_depths(parents: Integers) -> Integers:
    """Return each node's distance from the root, for (trees, nodes) parents with -1 at the roots."""
    trees, nodes = parents.shape
    depths = (parents >= 0).astype(np.int64).ravel()
    ancestors = (np.where(parents >= 0, parents, np.arange(nodes)) + nodes * np.arange(trees)[:, None]).ravel()
    for _ in range(nodes.bit_length()):  # each pass doubles the distance to `ancestors`
        remaining = depths[ancestors]
        if not remaining.any():
            break
        depths += remaining
        ancestors = ancestors[ancestors]
    return depths.reshape(trees, nodes)
