"""A responder that sends numbered frames to its neighbors, a window at a time, and confirms theirs.

`mpirun -n 3 python -m tests.runtime.transport.messaging.echoes` runs it over MPI.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from math import inf
from time import monotonic, sleep
from typing import Any

import networkx as nx
import torch
from torch import Tensor

from decentral.config import Transport
from decentral.interface.effects import SENDER_DIED, Message, Outgoing, Payload, Respond
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.world import World
from tests.runtime.drivers.rank_drivers import LOSS, PATIENCE_S, rank_driver

NUMBER, CONTENT = torch.zeros(1, dtype=torch.int64), torch.zeros(100_000, dtype=torch.uint8)
BYTES = 2 * 28 * (2 * (64 + 8) + len(CONTENT))
"""What each of three ranks sends in `run_two_segments`."""


class Echoes:
    """Sends `total` frames to each neighbor; the first of them when it settles."""

    kinds: tuple[Payload, ...] = (NUMBER,), (NUMBER, CONTENT)

    def __init__(self, neighbors: Iterable[int], total: int, window: int = 5) -> None:
        self.neighbors, self.total, self.window = [*neighbors], total, window
        self.depth, self.budget, self.wake_s = 2 * window, 1.0, inf
        self.sent, self.confirmed, self.read = Counter[int](), Counter[int](), Counter[int]()
        self.died: list[int] = []
        self.wakes = 0

    def respond(self, message: Message | None, now_s: float) -> Outgoing:
        if message is None:
            assert now_s >= self.wake_s
            self.wakes, self.wake_s = self.wakes + 1, inf
            return self.settle(now_s)
        sender, kind, payload = message
        if kind == SENDER_DIED:
            self.died.append(sender)
            return [(sender, (NUMBER,))]  # which is dropped
        counts = self.read if kind else self.confirmed
        assert int(payload[0]) == counts[sender]
        assert not kind or (payload[1].numpy() == counts[sender] % 256).all()
        counts[sender] += 1
        return [(sender, (payload[0].clone(),))] if kind else self._fill(sender)

    def settle(self, now_s: float) -> Outgoing:
        return [message for neighbor in self.neighbors for message in self._fill(neighbor)]

    def _fill(self, neighbor: int) -> Outgoing:
        numbers = range(self.sent[neighbor], min(self.confirmed[neighbor] + self.window, self.total))
        self.sent[neighbor] += len(numbers)
        return [(neighbor, (NUMBER + number, CONTENT + number % 256)) for number in numbers]


def wait_until(condition: Callable[[], object]) -> None:
    deadline = monotonic() + PATIENCE_S
    while not condition():
        assert monotonic() < deadline
        sleep(0.002)


def drain(driver: Any, echoes: Echoes) -> None:
    async def serve() -> Tensor:
        await Respond(echoes)
        return LOSS

    driver.drain(serve)


def run_two_segments(world: World) -> int:
    """Let all ranks send to each other while their own threads do nothing, and in the drains; return the bytes sent."""
    driver = rank_driver(world, nx.complete_graph(world.size))
    echoes = Echoes(driver.linked_nodes, 0)
    try:
        for segment in (1, 2):
            driver.start_segment(segment, 0.0, inf)
            echoes.total += 7
            driver.answer(Respond(echoes))
            wait_until(lambda: echoes.confirmed.total() == echoes.total * len(echoes.neighbors))
            echoes.total += 7
            drain(driver, echoes)
            assert echoes.read == echoes.confirmed == dict.fromkeys(echoes.neighbors, 14 * segment)
    except BaseException as error:
        driver.note_error(error)
        raise
    finally:
        driver.close()
    return driver.bytes_sent[world.rank]


if __name__ == "__main__":
    launched = detect_launcher()
    assert launched is not None
    assert run_two_segments(World.join(launched, Transport(name="mpi"), launched.size, digest=7)) == BYTES
