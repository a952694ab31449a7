"""Messages of any length between a node and its neighbors in a spanning tree, which one thread reads."""

import json
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.groups.spanning_tree import split_into_pieces
from decentral.runtime.transport.links import FOR_EVER_S
from decentral.runtime.transport.survival.courier import Courier

_DELIVERY_S = 5.0  # after which a silent neighbor is not waited for


class TreeMessages:
    """One node's links in a tree. A message is a list that JSON can write; `["lost", NODE]` ends each link.

    Args:
        parents: of all nodes; None for the root.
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
        self._couriers = {neighbor: Courier(neighbor, link) for neighbor, link in links.by_neighbor.items()}
        for courier in self._couriers.values():
            courier.start(self._take_piece)

    def tell_self(self, message: list[Any]) -> None:
        """Pass a message to the thread that reads."""
        self._inbox.put(message)

    def tell_parent(self, message: list[Any]) -> None:
        """Send a message up, unless this node is the root."""
        self._send([] if self._parent is None else [self._parent], message)

    def tell_children(self, message: list[Any]) -> None:
        """Send a message down."""
        self._send(self.children, message)

    def _send(self, neighbors: list[int], message: list[Any]) -> None:
        pieces = split_into_pieces(torch.frombuffer(bytearray(json.dumps(message).encode()), dtype=torch.uint8))
        for neighbor in neighbors:
            for number, piece in enumerate(pieces, 1):
                self._couriers[neighbor].send([len(pieces) - number], piece)

    def _take_piece(self, courier: Courier, words: list[Any], piece: Tensor) -> None:
        if not words:
            self._inbox.put(["lost", courier.neighbor])
            return
        self._pieces[courier.neighbor].append(piece)
        if words == [0]:  # pieces that follow
            self._inbox.put(json.loads(torch.cat(self._pieces.pop(courier.neighbor)).numpy().tobytes()))

    def receive(self, timeout_s: float) -> list[Any] | None:
        """Return the next message, or None if none comes in time."""
        with suppress(Empty):
            return self._inbox.get(timeout=min(max(timeout_s, 0.0), FOR_EVER_S))
        return None

    def close(self) -> None:
        """Close the links, once the neighbors have all that was sent."""
        deadline = monotonic() + _DELIVERY_S
        for courier in self._couriers.values():
            courier.send([])
        for courier in self._couriers.values():
            courier.has_ended.wait(deadline - monotonic())
            courier.abort()
        self._links.close()
