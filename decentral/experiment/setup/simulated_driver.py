"""The choice of the driver that simulates a run."""

from collections.abc import Mapping

from decentral.experiment.setup.preparation import PreparedRun
from decentral.experiment.setup.simulator_setup import build_virtual_time
from decentral.experiment.setup.stragglers import add_stragglers
from decentral.experiment.training.objective import Objective
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.simulator import (
    AsynchronousSimulator,
    EventLog,
    ExchangeSimulator,
    MessageSimulator,
    Scenario,
    SurvivingRoundSimulator,
)
from decentral.runtime.transport.survival.bridges import compute_bridge_weights


def build_simulated_driver(prepared: PreparedRun, objectives: Mapping[int, Objective], log: EventLog | None) -> Driver:
    """Build the driver of a simulated run; if it survives failures, gossip in rounds goes on without crashed nodes."""
    gradients = [each.gradient for each in objectives.values()]
    topology = prepared.topology
    if (clock := add_stragglers(prepared.experiment)) is None:
        return LockstepDriver(gradients)
    time = build_virtual_time(clock, prepared.nodes, prepared.task.seed, prepared.experiment.folder, log)
    time.work = {n: own.adaptive_batches.count_work for n, own in objectives.items() if own.adaptive_batches}
    if prepared.is_asynchronous:
        return AsynchronousSimulator(gradients, time, clock.starving, prepared.survives)
    if prepared.algorithm and prepared.algorithm.sends_messages:
        return MessageSimulator(gradients, time)
    if prepared.survives and topology is not None and time.outages:
        neighbors = [topology.neighbors(node) for node in range(topology.nodes)]
        weights = compute_bridge_weights(topology) if prepared.experiment.transport.heal else ()
        return SurvivingRoundSimulator(gradients, time, Scenario(neighbors, bridge_weights=weights))
    return ExchangeSimulator(LockstepDriver(gradients), time)
