"""A new kind of link takes one file and one line of `TRANSPORTS`. This file is such a file."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from queue import Empty, Queue
from threading import Lock
from typing import get_args

import pytest
import torch
from torch import Tensor

from decentral.config import Transport
from decentral.config.transports import TRANSPORTS, TransportEntry
from decentral.runtime.launch.world import World
from decentral.runtime.transport.connect import Connector
from decentral.runtime.transport.links import NO_ANSWER, BrokenLinkError, Finish, Link
from tests.algorithms.contract.ranks import on_ranks

_QUEUES: dict[tuple[int, int], Queue[Tensor]] = defaultdict(Queue)  # by sender and receiver
_QUEUES_LOCK = Lock()


class QueueLink(Link):
    """A link between two threads of one process, whose exchanges are collected in the order in which they began."""

    name = "queue"
    supports_messages = False

    def __init__(self, node: int, neighbor: int) -> None:
        with _QUEUES_LOCK:
            self._outgoing = _QUEUES[node, neighbor]
            self._incoming = _QUEUES[neighbor, node]

    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:
        if outgoing is not None:
            self._outgoing.put(outgoing.clone())

        def finish(timeout_s: float) -> Tensor | None:
            try:
                return self._incoming.get(timeout=max(timeout_s, 0.0)) if incoming else None
            except Empty:
                raise BrokenLinkError(NO_ANSWER) from None

        return finish

    def release(self, frame: Tensor) -> None:
        pass

    def close(self) -> None:
        pass


def open_links(connector: Connector, neighbors: Sequence[int], deadline: float) -> dict[int, Link]:
    return {neighbor: QueueLink(connector.node, neighbor) for neighbor in neighbors}


def test_experiments_may_name_the_transports_of_the_table() -> None:
    assert get_args(Transport.model_fields["name"].annotation) == tuple(TRANSPORTS)


def test_a_line_of_the_table_gives_a_node_the_links_of_its_opener(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TRANSPORTS, "queue", TransportEntry(f"{__name__}:open_links"))

    def work(world: World) -> tuple[str, list[int]]:
        neighbor = 1 - world.rank
        links = replace(world.build_connector(epoch=0), transport="queue").connect([neighbor])
        finish = links.by_neighbor[neighbor].start_exchange(torch.full((2,), world.rank, dtype=torch.uint8), 2, False)
        return links.describe(), finish(60.0).tolist()

    assert on_ranks(2, work) == [("node 1 (queue)", [1, 1]), ("node 0 (queue)", [0, 0])]
