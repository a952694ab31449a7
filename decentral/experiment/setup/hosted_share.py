"""Sets up one rank of an experiment whose nodes have several ranks.

Each rank of a node runs the method on its share: the part of the model that this rank exchanges with other nodes.
"""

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
    """Build the `DividedNode` that trains this rank's share of its node's model, starting from the initial model."""
    node = world.rank
    start = prepared.task.share_initial_vector()
    rank_share = RankShare(objective, local, start, world.ranks)
    layout = rank_share.share.layout
    peer = prepared.plan.build_peer(node, layout, prepared.training_task.relative_samples(node))
    peer.written = rank_share.share.written
    peer.compute_norm = NormOverParts(layout, [1] * len(layout), world.ranks, start.device)
    algorithm = replace(prepared.algorithm, local=rank_share)
    return DividedNode(algorithm, driver, {node: peer}, {node: objective}, rank_share.gradient, local=rank_share)
