"""Sparse parameter gossip with changing neighbors (SPICE).

Paper: Cagnasso, Kopyshevskiy, Oyallon and Belilovsky 2026, SPICE: Sparse Parameter Gossip for LLM Pretraining,
arXiv:2611.23053.

The local optimizer takes a node from x to y. Then, with e = 0 at first:

    a = beta e + x - y                  the k largest |a| of each chunk are selected
    z = x - a and e = 0 where selected; z = y and e = a elsewhere
    G = x - mean of z                   for each parameter, over the node and the neighbors that selected it
    m <- mu m + G;  x <- x - eta (G + mu m)

A message has the selected z, and a 12-bit index for each. In every round the nodes are placed on a new random circle,
and each node's q nearest nodes are its neighbors. This file also defines that topology.

Covers: Algorithm 1, with the settings for 8 nodes as defaults; not the deadline for late messages.
Our form: the paper's. The last chunk is padded with zeros.
Checked against: the paper (section 3 and appendix B).
Run: python spice.py
"""

from dataclasses import dataclass

import networkx as nx
import numpy as np
import torch
from torch.nn.functional import pad

import decentral
from decentral.interface import Algorithm, State, buffer


def build(nodes, *, peers=4):
    """Return the graph of all edges that can occur; `peers` is q."""
    if peers % 2 or not 0 < peers < nodes:
        raise ValueError(f"peers={peers} for nodes={nodes}; required: an even number from 2 to nodes-1")
    return nx.complete_graph(nodes)


def schedule(turn, nodes, *, peers=4):
    """Return the graph of one round."""
    circle = np.random.default_rng(turn).permutation(nodes).tolist()
    return nx.relabel_nodes(nx.circulant_graph(nodes, range(1, peers // 2 + 1)), dict(enumerate(circle)))


def pack(places):
    """Return three bytes for each pair of indices in `places: (chunks, k)`."""
    first, second = places.chunk(2, dim=1)
    return torch.stack([first % 256, second % 256, first // 256 * 16 + second // 256]).to(torch.uint8)


def unpack(packed):
    first, second, high = packed.long()
    return torch.cat([high // 16 * 256 + first, high % 16 * 256 + second], dim=1)


@dataclass(slots=True)
class SpiceState(State):
    error: torch.Tensor  # (d,) e
    velocity: torch.Tensor  # (d,) m


@dataclass(frozen=True, kw_only=True)
class Spice(Algorithm):
    """Sends the values of the parameters that have moved most since they were last sent."""

    selected: int = 128  # k
    chunk: int = 4096
    error_decay: float = 0.95  # beta
    outer_lr: float = 0.9  # eta
    outer_momentum: float = 0.2  # mu

    def init(self, x, peer):
        if self.selected % 2 or not 0 < self.selected <= self.chunk <= 4096:
            raise decentral.ConfigError(
                f"found selected={self.selected}, chunk={self.chunk}; required: 0 < selected <= chunk <= 4096, "
                "and selected even"
            )
        return SpiceState(x=x, local=self.local.bind(x, peer.layout), error=buffer(x), velocity=buffer(x))

    def split(self, vector):
        """Return a copy of `vector: (d,)` with one row per chunk."""
        return pad(vector, (0, -len(vector) % self.chunk)).view(-1, self.chunk)

    async def step(self, state, peer):
        loss, gradient = await peer.gradient(state.x)
        start = state.x.clone()
        state.local.step(gradient)

        moved = self.split(self.error_decay * state.error + start - state.x)
        places = moved.abs().topk(self.selected, sorted=False).indices
        values = (self.split(start) - moved).gather(1, places)
        state.error.copy_(moved.scatter_(1, places, 0).flatten()[: len(start)])

        sums = self.split(state.x).scatter_(1, places, values)
        counts = torch.ones_like(sums)
        for their_values, packed in (await peer.exchange((values, pack(places)))).values():
            their_places = unpack(packed)
            sums.scatter_add_(1, their_places, their_values)
            counts.scatter_add_(1, their_places, torch.ones_like(values))

        pull = start - (sums / counts).flatten()[: len(start)]
        state.velocity.mul_(self.outer_momentum).add_(pull)
        state.x.copy_(start - self.outer_lr * (pull + self.outer_momentum * state.velocity))
        return loss


def main():
    task = {"nodes": 8, "rounds": 200, "data": "digits", "model": "mlp", "optimizer": {"name": "adamw", "lr": 0.01}}
    sparse = decentral.simulate(task, algorithm=Spice, topology=__file__).curves
    dense = decentral.simulate(task, algorithm="dsgd", topology="ring").curves
    print(
        f"Accuracy on digits: {sparse['accuracy'][-1]:.1%}, and {dense['accuracy'][-1]:.1%} by D-SGD on a "
        f"ring, which sends {dense['bytes_per_node'][-1] / sparse['bytes_per_node'][-1]:.0f} times the bytes."
    )


if __name__ == "__main__":
    main()
