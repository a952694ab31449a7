"""What holds for the states of the living before every round, whatever has failed."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

import networkx as nx
import numpy as np
import torch

from decentral.algorithms.compressed.ecd import ECDState
from decentral.algorithms.compressed.power_gossip import FactorState
from decentral.algorithms.compressed.public_copy import EdgeCopies, PublicCopy
from decentral.algorithms.compressed.public_laplacian import EdgeLaplacian
from decentral.algorithms.directed.stochastic_gradient_push import PushState, StochasticGradientPush
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Peer
from decentral.topology.topology import Topology
from tests.algorithms.contract.oracle import Matrix


@dataclass
class Invariants:
    """Checks one run with plain SGD, round by round."""

    algorithm: Algorithm
    topology: Topology
    lr: float
    masses: dict[int, Matrix] = field(default_factory=dict)  # of push-sum before the last round
    states: Mapping[int, Any] = field(default_factory=dict)  # of those who lived then

    def check(self, states: Mapping[int, Any], peers: Mapping[int, Peer], gradients: Matrix) -> None:
        """Check the states of the living; `gradients: (n, d)` are those of the last round."""
        linked = nx.Graph({i: [j for j in self.topology.neighbors(i) if j not in peers[i].lost] for i in states})
        for i, j in linked.subgraph(states).edges:
            check_edge(states[i], states[j], i, j)
        for part in nx.connected_components(linked):
            if part <= states.keys():  # otherwise a failure has not been noticed yet
                check_corrections([states[i] for i in part])
        if isinstance(self.algorithm, StochasticGradientPush):
            self._check_masses(
                states, {i: compute_mass(states[i], peers[i], self.algorithm.delay) for i in states}, gradients
            )

    def _check_masses(self, states: Mapping[int, Any], masses: dict[int, Matrix], gradients: Matrix) -> None:
        """Unless a node has failed in the round, the sum of w stays, and that of u moves by the steps."""
        if self.states and all(states.get(i) is state for i, state in self.states.items()):
            moved = sum(masses[i] - before for i, before in self.masses.items())
            np.testing.assert_allclose(moved, np.append(-self.lr * gradients.sum(axis=0), 0), atol=1e-10)
        self.masses, self.states = masses, states


def compute_mass(state: PushState, peer: Peer, delay: int) -> Matrix:
    """u and w of a node and of the messages that it has yet to send, (d + 1,)."""
    mass: Matrix = np.append(state.x.numpy(), 1) * float(state.weight)
    for round in range(max(0, state.next_round - delay), state.next_round):
        half, weight = state.told[round % (delay + 1)]
        mass += (1 - peer.rows(round).weights[peer.node]) * np.append(half.numpy(), float(weight))
    return mass


def check_corrections(states: list[Any]) -> None:
    """The corrections of nodes that hear of each other sum to zero."""
    for name in ("correction", "dual"):
        if hasattr(states[0], name):
            assert torch.stack([getattr(state, name) for state in states]).sum(dim=0).abs().max() < 1e-10


def check_edge(one: Any, other: Any, i: int, j: int) -> None:
    """Nodes i and j hold the same bits of their edge, or both hold nothing."""
    one, other = (getattr(state, "mixer", state) for state in (one, other))
    for here, there in zip(find_copies(one), find_copies(other), strict=True):
        assert is_same(here.own.get(j), there.theirs.get(i))
        assert is_same(here.theirs.get(j), there.own.get(i))
    if isinstance(one, FactorState):
        assert is_same(one.factors.get(j), other.factors.get(i))
    if isinstance(one, ECDState) and (j in one.edges or i in other.edges):
        assert one.edges[j].t == other.edges[i].t
        for estimate, x in ((one.edges[j].model, other.x), (other.edges[i].model, one.x)):
            assert (estimate - x).abs().max() < 0.05 * x.abs().max()  # with 8 bits


def find_copies(state: Any) -> list[EdgeCopies]:
    parts = [getattr(state, each.name) for each in fields(state)]
    parts += [part.copies for part in parts if isinstance(part, EdgeLaplacian)]
    found = [part for part in parts if isinstance(part, EdgeCopies)]
    assert found or not any(isinstance(part, PublicCopy) for part in parts), "a sum of copies cannot lose a neighbor"
    return found


def is_same(one: torch.Tensor | None, other: torch.Tensor | None) -> bool:
    return one is other if one is None or other is None else torch.equal(one, other)
