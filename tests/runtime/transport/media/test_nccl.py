"""How the streams of a link over NCCL wait for each other, by stand-ins that note it. Nothing here runs on a GPU."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

import networkx as nx
import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.interface.peer import Collect, LossAndGradient, Post
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.streams import CommStream
from decentral.runtime.transport.media import nccl
from decentral.runtime.transport.media.process_group_links import ProcessGroupLink
from decentral.topology.topology import Topology
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.contract.stepped_rank import build_rank
from tests.integrations.loop.every_method import Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.runtime.transport.messages import both_ways

GPU = torch.device("cuda:3")


def test_it_is_available_to_gpus_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    assert nccl.is_available(GPU)
    assert not nccl.is_available(torch.device("cpu"))


@dataclass(eq=False)
class Stream:
    """A stream that notes what it is told; `log` is its rank's."""

    name: str
    log: list[str]

    def wait_stream(self, other: "Stream") -> None:
        self.log.append(f"{self.name} waits for {other.name}")

    def wait_event(self, event: "Happening") -> None:
        self.log.append(f"{self.name} waits for a mark in {event.of}")


@dataclass(eq=False)
class Happening:
    of: str = ""

    def record(self, stream: Stream) -> None:
        self.of = stream.name
        stream.log.append(f"mark in {self.of}")

    def query(self) -> bool:
        return True


class StreamsAlone(CommStream):
    """A GPU's side with streams of the test's, and memory of the host."""

    device_type = "cpu"

    def __init__(self, log: list[str]) -> None:
        self._gpu: Any = SimpleNamespace(compute=Stream("computation", log))
        self._stream: Any = Stream("side", log)

    def allocate(self, size: int) -> Tensor:
        return torch.zeros(size, dtype=torch.uint8)

    allocate_host = allocate


def test_the_side_waits_for_the_computation_and_the_computation_for_a_mark(monkeypatch: pytest.MonkeyPatch) -> None:
    """One exchange: filled and sent behind what was computed before, and collected without a word to the host."""

    @contextmanager
    def on(stream: Stream) -> Iterator[None]:
        stream.log.append(f"in {stream.name}")
        yield
        stream.log.append(f"out of {stream.name}")

    monkeypatch.setattr(torch.cuda, "Event", Happening)
    monkeypatch.setattr(torch.cuda, "stream", on)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda gpu: gpu.compute)

    def work(world: World) -> list[str]:
        log: list[str] = []
        side = StreamsAlone(log)
        assert world.backend is not None
        placed = replace(world, backend=world.backend._replace(stream=side))
        topology = Topology.static("pair", nx.path_graph(2), "metropolis")
        driver = build_rank(placed, topology, lambda at: LossAndGradient(at.sum(), at), run=1, epoch=0)
        log.clear()

        async def step() -> Tensor:
            ticket = await Post(both_ways((torch.full((3,), float(world.rank)),), (1 - world.rank,)))
            log.append("gradient")
            (payload,) = (await Collect(ticket)).values()
            assert payload[0].tolist() == 3 * [1.0 - world.rank]
            return torch.zeros(())

        driver.advance({world.rank: step()}, 0)
        driver.synchronize()
        driver.close()
        return log

    entered = ["side waits for computation", "in side", "out of side"]
    for log in on_ranks(2, work, wire="colored"):
        assert log == [*entered, *entered, "mark in side", "gradient", "computation waits for a mark in side"]


@IGNORE_NOTICES_OF_METHODS
def test_only_a_method_with_exchanges_gets_links_of_nccl() -> None:
    """Centralized methods never use such links, and tokens must be refused before their first step."""

    def work(session: Session) -> list[bool]:
        with pytest.raises(ConfigError, match="NCCL receives only from a specified rank"):
            Loop.start(session, {"algorithm": {"name": "mcgd", "route": "letters"}})
        has_links = []
        for name in ("dsgd", "diloco"):
            driver = Loop.start(session, {"algorithm": name}).wrapped.replica.node.driver
            has_links.append(isinstance(driver.neighbors.links[1 - session.world.rank], ProcessGroupLink))
        return has_links

    assert in_sessions(work, 2, "colored") == 2 * [[True, False]]
