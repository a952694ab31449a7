"""The choice of the driver that simulates a run. `decentral.runtime.simulator` explains how the drivers differ."""

from collections.abc import Mapping

from decentral.experiment.preparation.gradient_times import complete_clock
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.preparation.simulator_setup import build_virtual_time
from decentral.experiment.tasks.objective import Objective
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.simulator import (
    AsynchronousSimulator,
    EventLog,
    ExchangeSimulator,
    MessageSimulator,
)


def build_simulated_driver(prepared: PreparedRun, objectives: Mapping[int, Objective], log: EventLog | None) -> Driver:
    """Build the driver of a simulated run, according to the experiment's clock and to how its method communicates.

    Args:
        objectives: of all nodes, in ascending order; they compute the gradients.
        log: where to write the events of virtual time, if anywhere.
    """
    gradients = [objective.gradient for objective in objectives.values()]
    clock = complete_clock(prepared.experiment)
    if clock is None:
        return LockstepDriver(gradients)
    has_server = prepared.plan.has_server
    time = build_virtual_time(
        clock, prepared.nodes, prepared.task.seed, prepared.experiment.folder, log, has_server=has_server
    )
    time.work = {
        node: objective.adaptive_batches.count_work
        for node, objective in objectives.items()
        if objective.adaptive_batches
    }
    if prepared.is_asynchronous:
        return AsynchronousSimulator(gradients, time, clock.starving, prepared.survives)
    if prepared.algorithm.sends_messages:
        return MessageSimulator(gradients, time)
    topology = prepared.topology
    if prepared.survives and topology is not None and time.outages:
        from decentral.runtime.simulator.cluster import Scenario
        from decentral.runtime.simulator.surviving_rounds import SurvivingRoundSimulator
        from decentral.runtime.survival.protocol.bridges import compute_bridge_weights

        neighbors = [topology.neighbors(node) for node in range(topology.nodes)]
        weights = compute_bridge_weights(topology) if prepared.experiment.transport.heal else ()
        return SurvivingRoundSimulator(gradients, time, Scenario(neighbors, bridge_weights=weights))
    return ExchangeSimulator(gradients, time)
