"""A correct method, and the trial that a user's method gets."""

from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from decentral.interface.algorithm import Algorithm, State
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Block, Peer
from decentral.runtime.planning.method_source_checks import check_declarations
from decentral.runtime.planning.method_trial import try_method
from tests.algorithms.contract.problems import graph

NODES, LAYOUT = 8, (Block("weight", (3, 2), 0),)


@dataclass(frozen=True, kw_only=True)
class Right(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        await peer.mix_(state.x)
        return loss


def tried(method: type[Algorithm], *, is_optimizer_given: bool = True, **options: Any) -> str | None:
    ring = graph("ring-8")
    local = TorchOptimizerFactory(torch.optim.SGD, {"lr": 0.1, **options})

    def peer(node: int) -> Peer:
        return Peer(node, NODES, partial(ring.row, node), LAYOUT)

    check_declarations(method)
    return try_method(method(local=local).for_topology(ring), peer, NODES, torch.zeros(6), is_optimizer_given)
