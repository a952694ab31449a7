"""A job of `tree-allreduce` with `survive`, one of whose nodes is cut off again and again, in the middle of a pass."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from time import sleep
from typing import Any

import torch
from torch import Tensor, nn

from decentral.integrations.loop.session import Session
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks

MICROBATCHES = 5
MOST_STEPS = 3000


def build_model() -> nn.Module:
    model = nn.Sequential(nn.Linear(64, 96), nn.Tanh(), nn.Linear(96, 1))
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.1, generator=generator)
    return model


def build_optimizer(model: nn.Module) -> tuple[torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler]:
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, eps=1e-3)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, numbers: Iterable[int]) -> list[int]:
    """Take a step with some of its microbatches, and return their numbers."""
    computed = []
    optimizer.zero_grad()
    for number in numbers:
        inputs = torch.randn(4, 64, generator=torch.Generator().manual_seed(step * MICROBATCHES + number))
        inputs = inputs.to(next(model.parameters()))
        ((model(inputs) - inputs[:, :1]).square().mean() / MICROBATCHES).backward()
        computed.append(number)
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()
    return computed


def train_alone(steps: int) -> Tensor:
    """Return the weights of the same loop in one process, without this package."""
    model = build_model()
    optimizer, scheduler = build_optimizer(model)
    for step in range(steps):
        take_step(model, optimizer, step, range(MICROBATCHES))
        scheduler.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@dataclass
class Record:
    """What one node has done.

    Attributes:
        states: by each step that it has applied, a hash of its weights and of its optimizer's state.
    """

    states: dict[int, int] = field(default_factory=dict)
    numbers: dict[int, list[int]] = field(default_factory=dict)
    weights: Tensor = field(default_factory=torch.Tensor)


@dataclass
class CutJob:
    """Node 0 is cut off once for each of `cuts`, when it has sent all messages of a step but so many.

    Attributes:
        finished_late: the passes that a node has finished by the results of another one.
    """

    cuts: Iterable[int]
    bits: Any = 4
    topology: str = "complete"
    nodes: int = 3
    wire: str = "shared-memory"
    device: str = "cpu"
    divides: bool = True
    last_step: int = MOST_STEPS
    finished_late: int = 0

    def run(self) -> list[Record]:
        return on_ranks(self.nodes, self._train, wire=self.wire, survive=True)

    def check_one_history(self, records: list[Record]) -> None:
        cut, *others = records
        assert all(record.states == others[0].states for record in others)
        assert [*others[0].states] == [*range(self.last_step + 1)]
        # The step in which it was cut off may have ended for it alone. Before and after, it has the others' bits.
        assert all(step + 1 not in cut.states for step, state in cut.states.items() if state != others[0].states[step])
        assert cut.states[self.last_step] == others[0].states[self.last_step]

    def _train(self, world: World) -> Record:
        session = Session(world)
        torch.autograd.set_multithreading_enabled(False)  # or these threads would share one for a GPU
        model = build_model().to(self.device)
        inner, scheduler = build_optimizer(model)
        algorithm = {"name": "tree-allreduce", "bits": self.bits, "bucket_mb": 0.0003}
        _, optimizer = session.wrap(model, inner, algorithm=algorithm, topology=self.topology)
        node: Any = session.find_wrapped(model).replica.node
        record = Record()
        saboteur = self.sabotage(node)
        self._count_late_passes(node)
        for step in optimizer.steps(MOST_STEPS, scheduler=scheduler):
            if world.rank == 0 and not next(saboteur, False):
                self.last_step = min(self.last_step, step + 2)
            numbers = optimizer.microbatches(MICROBATCHES) if self.divides else [world.rank]
            computed = take_step(model, optimizer, step, numbers)
            if not node.has_lost_gradient:
                tensors = [tensor for p in model.parameters() for tensor in (p, *inner.state[p].values())]
                record.states[step] = hash(torch.cat([*map(to_bytes, tensors)]).numpy().tobytes())
                record.numbers[step] = computed
            if step == self.last_step:
                break
            if len(node.readmission.keeper.views.links) < 2:
                sleep(0.01)  # leave the processor to the node that comes back
        record.weights = nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
        assert session.should_save() == (world.rank == 0)
        session.close()
        return record

    def sabotage(self, node: Any) -> Iterator[bool]:
        """Advance once before each step."""
        keeper = node.readmission.keeper
        send: Callable[..., None] = keeper.mail.send
        sent: list[None] = []
        limit = -1

        def send_until_cut(*arguments: Any) -> None:
            sent.append(None)
            if limit < 0 or len(sent) <= limit:
                send(*arguments)
            elif len(sent) == limit + 1:
                sleep(0.1)  # what is sent arrives, and some nodes may finish the pass
                node.driver.membership.leave("it was cut off", needs_state=True)

        keeper.mail.send = send_until_cut
        for unsent in self.cuts:
            counts: list[int] = []
            while len(counts) < 3 or len(set(counts[-3:])) > 1:  # until its links are back
                sent.clear()
                yield True
                counts.append(len(sent))
            sent.clear()
            limit = max(counts[-1] - unsent, 0)
            yield True
            limit = -1
        yield True

    def _count_late_passes(self, node: Any) -> None:
        mail = node.readmission.keeper.mail
        find = mail.find

        def count(*arguments: Any) -> Any:
            letter = find(*arguments)
            self.finished_late += letter is not None
            return letter

        mail.find = count
