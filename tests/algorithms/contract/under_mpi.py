"""The common battery as the ranks of a real mpirun: `mpirun -n 4 python -m tests.algorithms.contract.under_mpi OUT`.

Each rank runs every algorithm, order, optimizer, dtype and layout over MPI links, the directed schedules, and the token
methods too. It compares its state with the lockstep simulator's, and writes what it found to OUT/rank-I.json.
"""

import json
import sys
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path

import networkx as nx
import torch

from decentral.algorithms.directed.stochastic_gradient_push import StochasticGradientPush
from decentral.algorithms.gossip.dsgd import DSGD
from decentral.algorithms.gossip.relay_sgd import RelaySGD
from decentral.config import Transport
from decentral.interface.algorithm import Algorithm
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.world import World
from decentral.topology.topology import Topology
from tests.algorithms.contract import token_runs
from tests.algorithms.contract.cases import (
    CASES,
    LAST_LAYOUT,
    OPTIMIZERS,
    Case,
    built,
    few,
    run_one,
    simulate_few,
)
from tests.algorithms.contract.directed import COLUMN, DOUBLY, Addressed, Push, directed, in_lockstep, on_a_rank, plain
from tests.algorithms.contract.fixed_schedules import SCHEDULES
from tests.algorithms.contract.problems import LAYOUTS, shipped
from tests.algorithms.contract.runs import Run, same
from tests.algorithms.contract.stepped_rank import build_rank
from tests.runtime.drivers.rank_drivers import gradient
from tests.runtime.drivers.scripted_steps import answered, summed

NODES = 4


def variations() -> Iterator[tuple[str, Case, str, str, str]]:
    """name, case, optimizer, dtype and layout of each run; the first and the last combination, or the last if brief."""
    for name, cases in CASES.items():
        for case in cases.values():
            if few(case).nodes != NODES:
                continue
            first, *_, last = product(case.among(("momentum", "adamw")), ("float64", "float32"), LAST_LAYOUT)
            for optimizer, dtype, layout in [last] if case.brief else [first, last]:
                yield name, case, optimizer, dtype, layout


def further_variations() -> Iterator[tuple[Topology, Algorithm]]:
    """Each run on a directed graph, and those with several exchanges under way at once."""
    yield from (case.build()[::-1] for case in SCHEDULES.values())
    yield shipped("double_binary_trees", NODES, apart=True), RelaySGD(**plain(trees=2))
    for on in (*DOUBLY, *COLUMN):
        if directed(on).nodes != NODES:
            continue
        for overlaps in (False, True):
            yield directed(on), Push(**plain(overlaps=overlaps))
            yield directed(on), Addressed(**plain(overlaps=overlaps))
            yield directed(on), StochasticGradientPush(**plain(delay=2 * overlaps))
        for order in ("adapt-then-combine", "combine-then-adapt", "adapt-while-communicate") if on in DOUBLY else ():
            yield directed(on), DSGD(**plain(order=order))


def alike(run: Run, simulated: Run, rank: int, tolerance: float | None = None) -> bool:
    """Whether a rank did what the simulator did, and sent as much."""
    counted = run.bytes_sent == {rank: simulated.bytes_sent[rank]}
    return same(run.states[rank], simulated.states[rank], tolerance) and counted


def is_whole(
    world: World, freely: Callable[[RankDriver, int, int], tuple[float, ...]], epoch: int, pushed: int
) -> bool:
    """Whether nothing was lost in a free run of all ranks: of what they sum up, or of what they ask each other."""
    driver = build_rank(
        world,
        Topology.static("ring", nx.cycle_graph(NODES), "metropolis"),
        gradient,
        run=7,
        epoch=epoch,
        waits=False,
        pushed=pushed,
    )
    try:
        own = freely(driver, world.rank, NODES)
        all_nodes = driver.gather({world.rank: [*map(float, own)]})
    finally:
        driver.close()
    if freely is summed:
        return abs(sum(mass for mass, _ in all_nodes) - NODES) < 1e-12
    return all(sent == replies == 10 * (rank + 1) for rank, (sent, _, replies) in enumerate(all_nodes))


def main(out: Path) -> None:
    torch.set_num_threads(1)
    this = detect_launcher()
    assert this is not None
    world = World.join(this, Transport(name="mpi", timeout_s=60), this.size, digest=7)
    found = []
    for epoch, (name, case, optimizer, precision, cut) in enumerate(variations(), start=1):
        algorithm, dtype, layout = built(name, case, OPTIMIZERS[optimizer]), getattr(torch, precision), LAYOUTS[cut]
        run = run_one(world, case, algorithm, dtype, layout, epoch)
        simulated = simulate_few(case, algorithm, dtype, layout)
        what = f"{name} {dict(case.settings)} {optimizer} {precision} {cut}"
        found.append([what, alike(run, simulated, world.rank, case.tolerance)])
    for epoch, (topology, algorithm) in enumerate(further_variations(), start=len(found) + 1):
        run = on_a_rank(world, algorithm, topology, epoch=epoch)
        found.append([f"{topology.name} {algorithm}", alike(run, in_lockstep(algorithm, topology), world.rank)])
    for epoch, (what, (name, settings)) in enumerate(token_runs.REAL.items(), start=len(found) + 1):
        walking = token_runs.method(name, "path-4", **settings)
        run = token_runs.on_a_rank(world, walking, "path-4", token_runs.ROUNDS, epoch)
        found.append([what, alike(run, token_runs.in_lockstep(walking), world.rank)])
    for epoch, (freely, pushed) in enumerate(((summed, 0), (summed, 1 << 14), (answered, 0)), start=len(found) + 1):
        through = "windows" if pushed else "messages"
        found.append([f"free run, {freely.__name__}, {through}", is_whole(world, freely, epoch, pushed)])
    (out / f"rank-{world.rank}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
