"""The script that each rank of a job runs: an ordinary loop under `decentral.wrap`, with checkpoints and averages.

`rank.enter` only spends virtual time and lets the faults of a phase begin. The rank's host keeps the checkpoints.
"""

from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

import decentral
from tests.fault_schedules.jobs.schedule import LOOP_STEPS, LOOPS, SIZE

if TYPE_CHECKING:
    from tests.fault_schedules.jobs.rank import ScriptRank


class Model(nn.Module):
    """A linear loss, whose steps are all alike.

    Attributes:
        origin: the step of the earlier job's checkpoint from which the weights descend; it travels with them.
    """

    origin: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(SIZE, dtype=torch.float64))
        self.register_buffer("origin", torch.tensor(0))

    def forward(self, inputs: Tensor) -> Tensor:
        return self.weight @ inputs


def train(rank: "ScriptRank", model: Model) -> None:
    schedule = rank.network.schedule
    inputs = torch.full((SIZE,), 1.0 + decentral.rank(), dtype=torch.float64)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    algorithm = {"name": "streaming", "outer_momentum": "auto"} if schedule.streams else {"name": "dsgd"}
    _, optimizer = decentral.wrap(model, sgd, algorithm=algorithm, topology=schedule.graph)
    rank.enter("load")
    if (checkpoint := rank.load(optimizer)) is not None:
        model.load_state_dict(checkpoint.model)
        optimizer.load_state_dict(checkpoint.optimizer)
        decentral.load_state_dict(optimizer, checkpoint.algorithm)
    for loop in range(LOOPS):
        for _ in optimizer.steps(LOOP_STEPS, epoch=loop):
            optimizer.zero_grad()
            model(inputs).backward()
            rank.enter("step")
            optimizer.step()
        rank.enter("save")
        rank.save(model.state_dict(), optimizer.state_dict(), decentral.state_dict(optimizer))
        rank.enter("average")
        with decentral.evaluate_averaged(model):
            if loop == LOOPS - 1 and decentral.should_save():
                rank.save_model()
    rank.enter("exit")
