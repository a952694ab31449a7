"""A healthy link is never too slow: no deadline ends a run that makes progress."""

from dataclasses import replace

import networkx as nx
import torch

from decentral.config import Transport
from decentral.config.networks import LinkTable
from decentral.runtime.emulation.paced_links import Pacer
from decentral.runtime.launch.driver_building import build_driver
from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.activity import Activity
from decentral.runtime.survival.protocol.notices import NO_EXCHANGE, Heartbeat
from decentral.runtime.transport.frames import RunInfo
from decentral.topology.topology import Topology
from tests.algorithms.contract.ranks import on_ranks

PAIR = Topology.static("pair", nx.path_graph(2), "metropolis")
RATE_BIT_S = 100_000


def emulate(world: World, transport: Transport) -> World:
    table = LinkTable([[RATE_BIT_S] * 2] * 2, [[0.0] * 2] * 2)
    return replace(world, transport=transport, pacer=Pacer(world.rank, table))


def test_an_average_may_outlast_the_default_timeout() -> None:
    short_default = Transport.model_construct({"name"}, name="gloo", timeout_s=0.01)

    def work(world: World) -> list[float]:
        driver = build_driver(emulate(world, short_default), PAIR, run=1, epoch=0)
        mean = driver.mean({world.rank: torch.full((500,), float(world.rank))})  # 0.16 s on this link
        driver.close()
        return mean.unique().tolist()

    assert on_ranks(2, work) == [[0.5], [0.5]]


def test_a_timeout_that_is_given_holds_beyond_the_time_of_the_bytes() -> None:
    def work(world: World) -> RunInfo:
        driver = build_driver(emulate(world, Transport(name="gloo", timeout_s=20)), PAIR, run=1, epoch=0)
        driver.close()
        return driver._run

    for run in on_ranks(2, work):
        assert run.allowed_s(0) == 20
        assert run.allowed_s(10**9) > 8 * 10**9 / RATE_BIT_S


def test_only_a_network_gets_half_an_hour() -> None:
    local = World.single_rank(Transport())
    local.close()
    hosts = replace(local, one_machine=False)
    surviving = replace(hosts, transport=Transport(survive=True, timeout_s=60))
    assert [world.transport.timeout_s + world.grace_s for world in (local, hosts, surviving)] == [30, 1800, 1800]


def test_under_survive_a_stuck_neighbor_is_given_up_and_a_slow_transfer_is_not() -> None:
    now_s = 0.0
    activity = Activity(Transport(survive=True), lambda: now_s)
    exchange = (1, 0)
    activity.begin_wait(1, exchange, allowed_s=1800)
    sending = Heartbeat(exchange, False)
    for _ in range(40):
        now_s += 1
        assert not activity.has_waited_too_long(1, sending, nodes=2)
    assert activity.has_waited_too_long(1, Heartbeat(NO_EXCHANGE, True), nodes=2)


def test_under_survive_a_node_in_a_slow_average_is_not_stuck() -> None:
    now_s = 0.0
    activity = Activity(Transport(survive=True), lambda: now_s)
    with activity.join_collective():
        for _ in range(40):
            now_s += 1
            activity.read_clock()
        assert not activity.is_stuck
    assert not activity.is_stuck
