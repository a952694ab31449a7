"""Restore lost tokens from their backups before an evaluation, so that the averaged model includes them.

A token is a model that walks the graph, and other nodes keep backups of it. It is lost if the node that holds it dies.

During training, `fault_tolerant_round` restores tokens by messages between neighbors. This module uses a gather of all
nodes instead, for tokens that are still missing. An experiment calls `restore_lost_tokens` after its last round. A
wrapped loop calls `complete_state` whenever it averages the models, and trains on from the unchanged state.
"""

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

import torch

from decentral.interface.algorithm import State
from decentral.interface.peer import Peer
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.node import Node

if TYPE_CHECKING:
    from decentral.algorithms.tokens.token_method import TokenMethod


def restore_lost_tokens(
    algorithm: "TokenMethod", driver: Driver, states: Mapping[int, Any], peers: Mapping[int, Peer]
) -> None:
    """Restore missing tokens in the states of the hosted nodes; all living nodes call this together.

    The node with a missing token's newest backup becomes its holder. Of a token that several nodes hold, only the
    newest copy stays. The nodes' models are then updated from the tokens that they hold.

    Raises:
        LostNeighborError: a token was lost with all its backups.
    """
    from decentral.algorithms.tokens.token_backups import collect_stamps, recover_missing_tokens

    # A node's stamps `(2, K)` tell how recent each of the K tokens is there: row 0 if it holds the token, and row 1 if
    # it keeps a backup. `state.held` has its tokens, and `state.custody` its backups.
    stamps = {node: collect_stamps(state.held, state.custody).flatten().tolist() for node, state in states.items()}
    rows = driver.gather({node: [float(stamp) for stamp in node_stamps] for node, node_stamps in stamps.items()})
    all_stamps = {
        node: torch.tensor(rows[node], dtype=torch.float64, device="cpu").to(torch.int64).view(2, -1)
        for node in driver.living_nodes
    }
    for node, state in states.items():
        recover_missing_tokens(state.held, state.custody, all_stamps, peers[node])
        algorithm.update_node_model(state)


def complete_state(node: Node) -> State:
    """Return a node's state for an evaluation. All nodes call this together.

    If the method passes tokens and the job survives failures, the result is a copy of the state that also holds the
    lost tokens that this node can restore. Otherwise it is the state itself.
    """
    state: Any = node.state
    if not (node.algorithm.passes_tokens and node.peer.survives):
        return node.state
    number = node.peer.node
    completed: State = replace(state, x=state.x.clone(), held=dict(state.held), custody=deepcopy(state.custody))
    restore_lost_tokens(cast("TokenMethod", node.algorithm), node.driver, {number: completed}, {number: node.peer})
    return completed
