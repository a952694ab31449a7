"""An asynchronous run that is cut into segments."""

from collections.abc import Sequence

from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousMethod
from decentral.runtime.drivers.driver import GradientFunction
from decentral.runtime.simulator import VirtualTime
from decentral.topology.topology import Topology
from tests.algorithms.contract.free_runs import Steps, play_freely
from tests.algorithms.contract.oracle import Matrix


def in_segments(
    algorithm: AsynchronousMethod,
    topology: Topology,
    gradients: Sequence[GradientFunction],
    starts: Matrix,
    time: VirtualTime,
    goals: Sequence[int],
) -> tuple[Steps, float]:
    """A run that is cut once all nodes have made so many steps, and so on; and its seconds."""
    run, driver = play_freely(algorithm, topology, gradients, starts, time, rounds=goals[0])
    for run.rounds in goals[1:]:
        for peer, state in zip(run.peers, run.states, strict=True):
            peer.round = run.made[peer.node]
            algorithm.resume(state, peer)
        driver.run_asynchronous(run)
    return run, driver.read_clock()
