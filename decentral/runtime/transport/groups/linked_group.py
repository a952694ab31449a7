"""Collectives of nodes that all have links to each other, over those links.

Each node sums one part of a vector, which it gets from all others, and then sends that sum to all. So every link
carries the same share, and a node sends less than twice the vector, as in a ring.
"""

from collections.abc import Mapping
from functools import reduce
from time import monotonic

import torch
from torch import Tensor

from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.media.tcp import TcpLink


class LinkedGroup(WorldGroup):
    """Process group of all nodes, over a TCP link between each pair. It cannot go on after a node has failed.

    `build_linked_group` makes it at the start of a run whose nodes are linked by TCP, if the run has no graph, or one
    that is complete or not connected. Other graphs get a `GraphGroup`, and graphs under `survive` a group of their own.

    Args:
        node: the number of this node.
        links: the link to each other node, by its number. Nothing else may use them, and `close` closes them.
    """

    name = TcpLink.name

    def __init__(self, node: int, links: Mapping[int, TcpLink]) -> None:
        self._node = node
        self._links = links
        self._size = len(links) + 1

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        parts = dict(enumerate(x.view(-1).tensor_split(self._size)))
        own_part = parts[self._node]
        terms = {node: torch.empty_like(own_part) if node in self._links else own_part.clone() for node in parts}
        self._swap(parts, terms, timeout_s)
        own_part.copy_(reduce(Tensor.add_, terms.values()))
        self._swap(dict.fromkeys(self._links, own_part), parts, timeout_s)

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        rows = own.new_empty((self._size, *own.shape)) if out is None else out
        rows[self._node] = own
        flat_rows = dict(enumerate(rows.view(self._size, own.numel())))
        self._swap(dict.fromkeys(self._links, flat_rows[self._node]), flat_rows, timeout_s)
        return rows

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        """Node 0 sends each other node one part, and those pass their parts on."""
        parts = dict(enumerate(x.view(-1).tensor_split(max(self._size - 1, 1)), start=1))
        if self._node == 0:
            self._swap(parts, {}, timeout_s)
            return
        own_part = parts[self._node]
        self._swap({}, {0: own_part}, timeout_s)
        self._swap(dict.fromkeys(parts, own_part), parts, timeout_s)

    def _swap(self, sent: Mapping[int, Tensor], received: Mapping[int, Tensor], timeout_s: float) -> None:
        """Send `sent[j]` to each node j, and fill `received[j]` from it. Entries for this node itself are ignored."""
        deadline = monotonic() + timeout_s
        links = self._links.items()
        waits = [link.receive_aside(received[j]) for j, link in links if j in received and len(received[j])]
        waits += [link.send_aside(sent[j]) for j, link in links if j in sent and len(sent[j])]
        for wait in waits:
            wait(deadline - monotonic())

    def close(self) -> None:
        for link in self._links.values():
            link.close()
