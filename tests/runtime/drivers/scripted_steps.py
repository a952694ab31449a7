"""Asynchronous steps written by hand."""

from collections import Counter
from collections.abc import Callable, Coroutine
from math import inf
from time import sleep
from typing import Any

import torch
from torch import Tensor

from decentral.interface.peer import Message, Payload, Poll, Push, Receive, Send
from decentral.runtime.drivers.driver import AsynchronousRun, Step
from decentral.runtime.drivers.rank import RankDriver
from tests.runtime.drivers.rank_drivers import LOSS

LIKE: Payload = (torch.zeros(1000, dtype=torch.float64),)
REQUEST: Payload = (torch.zeros(1000, dtype=torch.float64),)
REPLY: Payload = (torch.zeros(999, dtype=torch.float64),)
KINDS = REQUEST, REPLY
Coro = Coroutine[Any, Any, Tensor]


class Steps(AsynchronousRun):
    """So many steps, or as many as there is time for; what happened is counted."""

    def __init__(
        self,
        step: Callable[[int], Coro],
        serve: Callable[[], Coro],
        count: float = inf,
        over_s: float = inf,
        every_s: float = inf,
    ) -> None:
        self._step, self._serve, self._count, self._over_s, self._every_s = step, serve, count, over_s, every_s
        self.made, self.looks, self.ends = 0, list[float](), list[float]()

    @property
    def is_timed(self) -> bool:
        return self._over_s < inf

    @property
    def time_limit_s(self) -> float:
        return self._over_s

    def begin_step(self, node: int, now_s: float) -> Step | None:
        return self._step(self.made) if self.made < self._count and now_s < self._over_s else None

    def end_step(self, node: int, loss: Tensor, now_s: float) -> None:
        self.made += 1
        self.ends.append(now_s)

    def serve(self, node: int) -> Step:
        return self._serve()

    def next_snapshot_s(self) -> float:
        due_s = (len(self.looks) + 1) * self._every_s
        return due_s if due_s < self._over_s else inf

    def snapshot_models(self, now_s: float) -> None:
        self.looks.append(now_s)

    def rejoin(self, node: int, now_s: float) -> tuple[list[int], int] | None:
        raise NotImplementedError


def summed(driver: RankDriver, rank: int, nodes: int) -> tuple[float, int]:
    """A node of a ring that gives its mass to its neighbors, the last being slow: what it has in the end, and steps."""
    mass = torch.ones(1000, dtype=torch.float64)

    async def take(wait: bool) -> None:
        for arrival in (await Poll(LIKE, wait)).values():
            mass.add_(arrival.payload[0])

    async def step(number: int) -> Tensor:
        sleep(0.15 if rank == nodes - 1 else 0.001)
        mass.div_(3)
        await Push({(rank + 1) % nodes: (mass,), (rank - 1) % nodes: (mass,)}, LIKE, number, adds=True)
        await take(wait=False)
        return LOSS

    async def serve() -> Tensor:
        while True:
            await take(wait=True)

    run = Steps(step, serve, over_s=0.6)
    driver.run_asynchronous(run)
    assert mass.eq(mass[0]).all()
    return float(mass[0]), run.made


def answered(driver: RankDriver, rank: int, nodes: int) -> tuple[int, int, int]:
    """A node of a ring that asks the next one, in each step: how often it has, and has answered and been answered."""
    counted = Counter[str]()

    async def read(letter: Message) -> None:
        if letter.kind:
            counted["replies"] += 1
        else:
            counted["requests"] += 1
            await Send(letter.sender, REPLY, KINDS)

    async def step(_number: int) -> Tensor:
        await Send((rank + 1) % nodes, REQUEST, KINDS)
        counted["sent"] += 1
        while (letter := await Receive(KINDS, wait=False)) is not None:
            await read(letter)
        return LOSS

    async def serve() -> Tensor:
        while True:
            letter = await Receive(KINDS)
            assert letter is not None
            sleep(0.005)
            await read(letter)

    driver.run_asynchronous(Steps(step, serve, count=10 * (rank + 1)))
    return counted["sent"], counted["requests"], counted["replies"]
