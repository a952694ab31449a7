"""Messages of any length between a node and its neighbors in a spanning tree, for the `CheckpointCoordinator`."""

import json
from collections import defaultdict
from collections.abc import Mapping
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.control_links import ControlLink
from decentral.runtime.transport.groups.spanning_tree import split_into_pieces
from decentral.runtime.transport.links import FOR_EVER_S

_DELIVERY_S = 5.0  # `close` waits at most so long for a silent neighbor


class TreeMessages:
    """One node's links in a tree. A message is a list that JSON can write. Any thread sends, and one thread receives.

    When the link to a neighbor ends, the node receives `["lost", NEIGHBOR]`.

    Args:
        parents: the parent of each node; None for the root.
        links: to this node's parent and children.
    """

    def __init__(self, node: int, parents: Mapping[int, int | None], links: Links) -> None:
        self.node = node
        self.nodes = len(parents)
        self._parent = parents[node]
        self._links = links
        self.is_root = parents[node] is None
        self.children = [child for child in parents if parents[child] == node]
        self._inbox: SimpleQueue[list[Any]] = SimpleQueue()
        self._pieces: defaultdict[int, list[Tensor]] = defaultdict(list)  # of each neighbor's next message
        self._control_links = {neighbor: ControlLink(neighbor, link) for neighbor, link in links.by_neighbor.items()}
        for link in self._control_links.values():
            link.start(self._take_piece)

    def tell_self(self, message: list[Any]) -> None:
        """Pass a message to this node's own `receive`."""
        self._inbox.put(message)

    def tell_parent(self, message: list[Any]) -> None:
        """Send a message to the parent, unless this node is the root."""
        self._send([] if self._parent is None else [self._parent], message)

    def tell_children(self, message: list[Any]) -> None:
        """Send a message to all children."""
        self._send(self.children, message)

    def _send(self, neighbors: list[int], message: list[Any]) -> None:
        content = bytearray(json.dumps(message).encode())
        pieces = split_into_pieces(torch.frombuffer(content, dtype=torch.uint8))
        for neighbor in neighbors:
            for number, piece in enumerate(pieces, 1):
                self._control_links[neighbor].send([len(pieces) - number], piece)

    def _take_piece(self, link: ControlLink, fields: list[Any], piece: Tensor) -> None:
        if not fields:
            self._inbox.put(["lost", link.neighbor])
            return
        self._pieces[link.neighbor].append(piece)
        if fields == [0]:  # the only field counts the pieces that follow
            content = torch.cat(self._pieces.pop(link.neighbor)).numpy().tobytes()
            self._inbox.put(json.loads(content))

    def receive(self, timeout_s: float) -> list[Any] | None:
        """Return the next message, or None if none comes in time."""
        try:
            return self._inbox.get(timeout=min(max(timeout_s, 0.0), FOR_EVER_S))
        except Empty:
            return None

    def close(self) -> None:
        """Close the links, once the neighbors have all that was sent."""
        deadline = monotonic() + _DELIVERY_S
        for link in self._control_links.values():
            link.send([])
        for link in self._control_links.values():
            link.has_ended.wait(deadline - monotonic())
            link.abort()
        self._links.close()
