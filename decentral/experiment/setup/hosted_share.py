"""Sets up one rank's share of an experiment's node of several ranks."""

from dataclasses import replace

from decentral.experiment.setup.preparation import PreparedRun
from decentral.experiment.training.divided_node import DividedNode
from decentral.experiment.training.objective import Objective
from decentral.experiment.training.rank_share import RankShare
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.multirank.share import NormOverParts


def host_share(
    world: World, prepared: PreparedRun, driver: RankDriver, objective: Objective, local: TorchOptimizerFactory
) -> DividedNode:
    """Return what trains this rank's share of its node, from the initial model."""
    node = world.rank
    start = prepared.task.share_initial_vector()
    own = RankShare(objective, local, start, world.ranks)
    layout = own.share.layout
    peer = prepared.plan.build_peer(node, layout, prepared.training_task.relative_samples(node))
    peer.written = own.share.written
    peer.compute_norm = NormOverParts(layout, [1] * len(layout), world.ranks, start.device)
    algorithm = replace(prepared.algorithm, local=own)
    return DividedNode(algorithm, driver, {node: peer}, {node: objective}, own.gradient, local=own)
