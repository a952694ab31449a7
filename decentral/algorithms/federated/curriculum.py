"""FedAvg with curricula: samples, or clients, are ordered by their loss and admitted gradually.

Of N samples or clients, the first N (b + (1 - b) p(min(u, 1))) are admitted, for a pacing function p (`pacing`):

    samples     each client orders its samples at the start of a work item; local step k of K has u = k / (a K)
    clients     participants report their mean loss at x; the work item that begins in round t has u = t / T

A minibatch is drawn from the admitted samples. Clients that are not admitted skip the work item. The order `random`
admits equally many, and serves as the control. Only participating clients are scored. To order all clients,
as in the paper, omit `participation` and set `max_clients`.

Reference: Vahidian et al. 2023 (arXiv:2212.12712); pacing functions and defaults of the authors' code. Scores from a
separately trained expert model are not implemented.
"""

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.federated.cohort import Cohort
from decentral.algorithms.federated.server_method import ClientState, ServerMethod
from decentral.data.pacing import AdmittedGradient, Order, Pacing, SampleLosses, count_admitted, rank
from decentral.errors import ConfigError
from decentral.interface.absence import NO_LOSS
from decentral.interface.alignment import clone_vector
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.seeding import build_turn_generator


@dataclass(slots=True)
class CurriculumState(ClientState):
    order: Tensor  # (N,) the client's samples in the order of admission
    admitted: list[int]  # clients that train in this job


@dataclass(frozen=True, kw_only=True)
class Curriculum(ServerMethod):
    """FedAvg with a curriculum of samples, of clients, or both (Vahidian et al. 2023)."""

    needs_samples: ClassVar[bool] = True
    weighs_samples: ClassVar[bool] = True

    sample_order: Order = "easy-first"
    """Order in which a client admits its samples during a work item. `all` admits all at once."""
    client_order: Order = "all"
    """Order in which the server admits participating clients during the run. `all` admits all at once."""
    pacing: Pacing = "linear"
    """p: pacing function, by which the admitted fraction grows."""
    start: Annotated[float, Field(gt=0, le=1)] = 0.2
    """b: fraction that is admitted initially."""
    horizon: Annotated[float, Field(gt=0, le=1)] = 0.8
    """a: fraction of a work item's local steps after which all samples are admitted."""
    score: Literal["global", "local", "both"] = "global"
    """Model whose loss orders the samples: the server's, the client's last one, or both."""
    client_rounds: Annotated[int | None, Field(ge=1)] = None
    """T: number of rounds after which all clients are admitted. It is required with `client_order`."""
    max_clients: Annotated[int | None, Field(ge=1)] = None
    """Number of clients that are drawn from the admitted ones for each work item; all of them by default."""

    def __post_init__(self) -> None:
        if self.sample_order == self.client_order == "all":
            raise ConfigError("found sample_order and client_order: all, which is fedavg; give one of them an order")
        if self.client_order != "all" and self.client_rounds is None:
            raise ConfigError(
                "found a client_order without client_rounds; set it to the round from which all clients are admitted"
            )
        unused = {"all": ["horizon", "score"], "random": ["score"]}.get(self.sample_order, [])
        for option in unused + (["client_rounds", "max_clients"] if self.client_order == "all" else []):
            if getattr(self, option) != getattr(Curriculum, option):
                orders = f"sample_order: {self.sample_order} and client_order: {self.client_order}"
                raise ConfigError(f"found {option}, which changes nothing with {orders}; omit it")

    def list_limits(self) -> Limits:
        order = {} if self.sample_order == "all" else {Guarantee.SAMPLE_ORDER: "orders samples by its sample_order"}
        return {**super().list_limits(), **order, Guarantee.BATCH_GROWTH: "chooses the samples of its batches itself"}

    def init(self, x: Tensor, peer: Peer) -> CurriculumState:
        y = clone_vector(x, peer.layout)
        return CurriculumState(x, self.local.bind(y, peer.layout), y, x.new_zeros(0, dtype=torch.int64), [])

    async def begin_job(self, state: CurriculumState, peer: Peer, cohort: Cohort) -> None:
        await cohort.broadcast_((state.x,))
        losses = await SampleLosses(state.x) if cohort.is_client else state.x.new_zeros(1)
        state.admitted = [*cohort.clients] if self.client_order == "all" else await self._admit(losses, peer, cohort)
        if peer.node not in state.admitted:
            return
        if self.score != "global":
            losses = await SampleLosses(state.y) + (losses if self.score == "both" else 0)
        random = build_turn_generator(peer.seed, peer.round, f"order of the samples of node {peer.node}")
        state.order = torch.tensor(rank(losses, self.sample_order, random), device="cpu").to(state.x.device)
        state.y.copy_(state.x)

    async def _admit(self, losses: Tensor, peer: Peer, cohort: Cohort) -> list[int]:
        """Return the clients that the server chooses by the means of their `losses: (N,)`."""
        assert self.client_rounds is not None
        count = count_admitted(len(cohort.clients), self.pacing, self.start, peer.round / self.client_rounds)
        is_chosen = losses.new_zeros(peer.nodes, dtype=torch.uint8)
        if means := await cohort.gather((losses.mean().reshape(1),)):
            random = build_turn_generator(peer.seed, peer.round, "order of clients")
            first = rank(torch.cat([mean for (mean,) in means.values()]), self.client_order, random)[:count]
            for index in random.permutation(first)[: self.max_clients]:
                is_chosen[cohort.clients[index]] = 1
        await cohort.broadcast_((is_chosen,))
        if is_chosen.is_meta:  # a dry run knows only how many
            return [*cohort.clients[:count][: self.max_clients]]
        return is_chosen.cpu().nonzero().flatten().tolist()

    async def take_local_step(self, state: CurriculumState, peer: Peer) -> Tensor:
        if peer.node not in state.admitted:
            return NO_LOSS
        if self.sample_order == "all":
            return await super().take_local_step(state, peer)
        progress = peer.round % self.every / (self.horizon * self.every)
        count = count_admitted(len(state.order), self.pacing, self.start, progress)
        loss, gradient = await AdmittedGradient(state.y, state.order, count)
        state.local.step(gradient)
        return loss

    async def end_job(self, state: CurriculumState, peer: Peer, cohort: Cohort) -> None:
        if cohort.is_server or peer.node in state.admitted:
            await super().end_job(state, peer, replace(cohort, clients=state.admitted))
