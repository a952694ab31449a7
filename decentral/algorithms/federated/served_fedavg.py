"""FedAvg with sampled clients, which `fedavg` becomes with `participation`.

With the symbols of `server_method`, and n_i the training samples of client i:

    x+ = x + sum_{i in S} n_i (y_i - x) / sum_{i in S} n_i

Reference: McMahan, Moore, Ramage, Hampson and Arcas 2017 (arXiv:1602.05629), Algorithm 1, with equally many local steps
at all clients.
"""

from dataclasses import dataclass
from typing import ClassVar

from decentral.algorithms.federated.cohort import Cohort
from decentral.algorithms.federated.server_method import ClientState, ServerMethod
from decentral.algorithms.sixteen_bits import round_vector
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class ServedFedAvg(ServerMethod):
    """FedAvg whose mean a server takes, since absent nodes take part in no all-reduce."""

    weighs_samples: ClassVar[bool] = True

    compression: str = "none"
    """16 bits for the changes that clients send; x travels whole, since they hold no recent one."""

    async def end_job(self, state: ClientState, peer: Peer, cohort: Cohort) -> None:  # noqa: ARG002
        if changes := await cohort.gather((round_vector(state.y - state.x, self.compression),)):
            (mean,) = cohort.average({client: (change.to(state.x.dtype),) for client, (change,) in changes.items()})
            state.x.add_(mean, alpha=self.server_lr)
