"""As one of two ranks of mpirun: `python -m tests.runtime.transport.large_frames TRANSPORT BYTES [MOST_COUNT]`.

The ranks exchange a frame, and then train and average a model of that size. MOST_COUNT replaces MPI's limit, and
the size from which frames travel in parts.
"""

import sys
from contextlib import closing

import networkx as nx
import torch

from decentral.config import Transport
from decentral.integrations.loop.session import Session
from decentral.interface.peer import AllReduce, Collect, Exchange, Gather, Post
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.world import World
from decentral.runtime.transport.media import mpi, mpi_context
from decentral.runtime.transport.messaging import exchanges
from tests.runtime.drivers.rank_drivers import LOSS, advance, rank_driver
from tests.runtime.transport.messages import both_ways


def has_only(x: torch.Tensor, value: float) -> bool:
    return x.min() == value == x.max()


def send_whole(world: World, nbytes: int, with_collectives: bool) -> None:
    x, other = torch.full((nbytes // 4,), 1.0 + world.rank), 1 - world.rank

    async def step() -> torch.Tensor:
        assert has_only((await Exchange(both_ways((x,), (other,))))[other][0], 1.0 + other)
        if with_collectives:
            messages = both_ways((x,), (other,))  # one end sends a copy, and the other x itself
            received = await (Exchange(messages) if other else Collect(await Post(messages)))
            assert has_only(received[other][0], 1.0 + other)
            assert has_only((await Gather((x,)))[other][0], 1.0 + other)
            assert has_only(await AllReduce(x), 1.5)
        return LOSS

    with closing(rank_driver(world, nx.path_graph(2), 400)) as driver:
        advance(driver, step())
        x.fill_(world.rank + 5)
        driver.broadcast(x)
        assert has_only(x, 5)


def train(world: World, nbytes: int) -> None:
    model = torch.nn.ParameterList(torch.full((nbytes // 64,), 1.0 + world.rank) for _ in range(16))
    with closing(Session(world, iter(range(1, 9)))) as session:
        model, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 1.0))
        for parameter in model:
            (parameter.sum() * world.rank).backward()
        optimizer.step()
        optimizer.zero_grad()
        session.unwrap(model)
    assert all(has_only(parameter, 0.5) for parameter in model)


if __name__ == "__main__":
    name, nbytes, *most = sys.argv[1], *map(int, sys.argv[2:])
    if most:
        mpi.MOST_COUNT = mpi_context.MOST_COUNT = most[0]
        mpi.LONG_FRAME_BYTES = exchanges.LONG_FRAME_BYTES = most[0]  # type: ignore[attr-defined]
    launched = detect_launcher()
    assert launched is not None
    world = World.join(launched, Transport(name=name, timeout_s=400), 2, digest=7)
    send_whole(world, nbytes, bool(most))
    train(world, nbytes // 64 * 64)
