"""The lanes of one view. They keep the results that have come down the trees, and can take those of another node."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import cycle

import torch
from torch import Tensor
from torch.futures import Future

from decentral.runtime.survival.trees.mail import Mail
from decentral.runtime.transport.control_links import ControlLink
from decentral.runtime.transport.link_errors import BrokenLinkError
from decentral.runtime.trees.lanes import LANES, Job, Lanes, RunStages, ThreadLanes
from decentral.topology.trees.hops import Stage

Result = Sequence[Tensor]
"""The `Stage.result` of one exchange."""


class ViewLanes(ThreadLanes):
    """Runs the jobs of passes, until its view is closed. All members number the jobs of a pass alike.

    Args:
        place: of this node among the members.
        links: by the place of the neighbor.
        device: of the gradients. If it is a GPU, they are encoded there, and only messages pass through CPU memory.
    """

    def __init__(
        self, place: int, links: Mapping[int, ControlLink], mail: Mail, epoch: int, device: torch.device
    ) -> None:
        self.device = _choose_device(device)
        self._close_mail = partial(mail.close, epoch)
        self._given: dict[str, Tensor] = {}  # by `finish_with`; the wires share it
        wires = [
            {other: _Wire(link.link.name, mail, link, epoch, str(lane), self._given) for other, link in links.items()}
            for lane in range(LANES + 1)
        ]
        super().__init__(place, wires, lambda _: mail.close(epoch), 0.0)
        self._turns = cycle(self._queues[:LANES])
        self._results: list[list[Result]] = []  # by job
        self._keeps_all = False

    def begin_pass(self, *, keeps_all: bool) -> None:
        """Forget the results of the last pass; `list_results` works for the next one only if it `keeps_all`."""
        self._results = []
        self._keeps_all = keeps_all

    def submit(self, job: Job, result: Tensor) -> Future[Tensor]:
        before = self._results[-LANES] if len(self._results) >= LANES else []
        return super().submit(self._follow(job, before), result)

    def submit_beside(self, job: Job, result: Tensor) -> Future[Tensor]:
        """Begin the last job of a pass on a lane of its own, where it waits for no bucket."""
        return self._enqueue(self._queues[LANES], self._follow(job, []), result)

    def _follow(self, job: Job, before: list[Result]) -> Job:
        """Return a job that keeps its results in place of those of the job before it on its lane."""
        name = str(len(self._results))
        kept: list[Result] = []
        self._results.append(kept)

        def keep(result: Result) -> None:
            if name in self._given:
                _overwrite_(result, self._given[name])
            if not self._keeps_all:
                before.clear()
                kept.clear()
            kept.append(result)

        stream = torch.cuda.current_stream(self.device) if self.device.type == "cuda" else None

        def followed(run: RunStages) -> None:
            with nullcontext() if stream is None else torch.cuda.stream(stream):  # which has written the gradient
                job(lambda stages: run([*_follow_results(stages, keep)]))

        return followed

    def list_last_results(self) -> dict[str, Result]:
        """Return all that another member can lack of a pass that this node has finished.

        That member has sent all its terms up the trees, so each of its lanes is within its last exchange.
        """
        return {str(number): kept[-1] for number, kept in enumerate(self._results) if kept}

    def list_results(self) -> list[Result]:
        """Return all results of the finished pass, in the order of its jobs."""
        return [result for kept in self._results for result in kept]

    def finish_with(self, last_results: Mapping[str, Tensor]) -> None:
        """End the pass without further messages, by what `list_last_results` has returned at another member."""
        self._given.update(last_results)
        self._close_mail()


@dataclass
class _Wire:
    """A `Wire` to one neighbor, for one lane."""

    name: str
    mail: Mail
    link: ControlLink
    epoch: int
    topic: str
    given: Mapping[str, Tensor]

    def send_aside(self, numbers: Tensor) -> Callable[[float], None]:
        if not self.given:
            self.mail.send(self.link, self.epoch, self.topic, numbers.cpu())
        return lambda _: None

    def receive_aside(self, numbers: Tensor) -> Callable[[float], None]:
        return lambda _: self._receive(numbers)

    def _receive(self, numbers: Tensor) -> None:
        letter = self.mail.take(self.epoch, self.topic, self.link.neighbor)
        if letter is None and not self.given:
            raise BrokenLinkError("the members have changed")
        if letter is not None:
            if (found := sum(map(len, letter))) != len(numbers):
                raise BrokenLinkError(f"it sent {found} bytes; required: {len(numbers)}")
            for part, piece in zip(numbers.split_with_sizes([*map(len, letter)]), letter, strict=True):
                part.copy_(piece)


class ReplayLanes(Lanes):
    """Runs each job at once and without messages, on the results that another node has had.

    Attributes:
        results: of `ViewLanes.list_results`, each joined into one vector.
    """

    name = "replay"

    def __init__(self, device: torch.device) -> None:
        self.device = _choose_device(device)
        self.results: Iterator[Tensor] = iter(())

    def submit(self, job: Job, result: Tensor) -> Future[Tensor]:
        job(self._run)
        done = Future[Tensor]()
        done.set_result(result)
        return done

    def _run(self, stages: Sequence[Stage[Tensor]]) -> None:
        for stage in _follow_results(stages, lambda result: _overwrite_(result, next(self.results))):
            stage.compute()


def _follow_results(stages: Sequence[Stage[Tensor]], see: Callable[[Result], None]) -> Iterator[Stage[Tensor]]:
    for stage in stages:
        yield stage
        if any(map(len, stage.result)):
            yield Stage(partial(see, stage.result))


def _choose_device(of_gradients: torch.device) -> torch.device:
    return of_gradients if of_gradients.type == "cuda" else torch.device("cpu")


def _overwrite_(result: Result, content: Tensor) -> None:
    """Overwrite the parts of a result by the vector that joins those of another node."""
    for part, values in zip(result, content.split_with_sizes([*map(len, result)]), strict=True):
        part.copy_(values)
