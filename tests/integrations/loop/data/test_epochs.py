"""`optimizer.epoch` and `optimizer.batches` give each sample once, and go on where a checkpoint has left off."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from threading import Event
from time import sleep
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from decentral import EpochSampler
from decentral.config.registry import METHODS
from decentral.errors import ConfigError
from decentral.integrations.loop import job
from decentral.integrations.loop.session import Session
from decentral.runtime.coordination.data_position import DataPosition
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.ddp.cut_jobs import CutJob
from tests.integrations.loop.every_method import NODES, Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ELSEWHERE, REFUSALS
from tests.support.event_log import EventLog

pytestmark = IGNORE_NOTICES_OF_METHODS
SAMPLES = range(101)
PACES = ("dsgd", "streaming")


@pytest.fixture(autouse=True)
def _give_samplers_a_session() -> Iterator[None]:
    """The ranks are threads, which share the one session of a process; a sampler reads only its numbers of ranks."""
    with patch.object(job, "get_session") as get_session:
        world = get_session.return_value.world
        world.configure_mock(**{"ranks.index": 0, "ranks.size": 1, "starting_nodes": range(NODES)})
        yield


def load_common(**options: Any) -> DataLoader[int]:
    return DataLoader(SAMPLES, batch_sampler=EpochSampler(SAMPLES, 2, **options))  # type: ignore[arg-type]


class Stream(IterableDataset[int]):
    """A node's own samples, 100 times its number and up; later nodes have more."""

    def __init__(self, node: int) -> None:
        self.samples = range(100 * node, 100 * node + 9 + 6 * node)

    def __iter__(self) -> Iterator[int]:
        return iter(self.samples)


def load_own(session: Session) -> DataLoader[int]:
    return DataLoader(Stream(session.world.rank), batch_size=2)


OWN_SAMPLES = [sample for node in range(NODES) for sample in Stream(node)]
DATA: dict[str, tuple[Callable[[Session], Any], list[int]]] = {
    "common": (lambda _: load_common(), [*SAMPLES]),
    "own": (load_own, OWN_SAMPLES),
}


def train(loop: Loop, batches: Iterable[Tensor], *, accumulation: int = 1) -> list[int]:
    """Train on batches, on node 0 slowly, and return their samples."""
    seen: list[int] = []
    for number, batch in enumerate(batches, 1):
        seen += batch.tolist()

        def compute_gradient(batch: Tensor = batch) -> None:
            loop.optimizer.zero_grad()
            (loop.model(torch.ones(12)) - batch.sum() / 500).square().mean().backward()

        sleep(0.024 if loop.wrapped.world.rank == 0 else 0.001)
        if number % accumulation == 0:
            loop.optimizer.step(compute_gradient)
    return seen


@pytest.mark.parametrize("name", [name for name in METHODS if name not in REFUSALS | ELSEWHERE])
@pytest.mark.long_except("dsgd", "sa-srrw", "streaming", "async-sgd")
def test_each_epoch_gives_each_sample_once(name: str) -> None:
    def work(session: Session) -> list[list[int]]:
        loop: Any = Loop.start(session, build_wrap_arguments(name))
        loader = load_common()
        epochs = []
        for epoch in range(2):
            epochs.append(train(loop, loop.optimizer.epoch(loader, epoch)))
            with loop.wrapped.use_average(20.0):
                assert loop.weights.any()
        return epochs

    first, second = zip(*in_sessions(work), strict=True)
    assert sorted(chain(*first)) == sorted(chain(*second)) == [*SAMPLES]
    assert first[-1] != second[-1]


def test_fast_nodes_take_the_samples_of_a_slow_one() -> None:
    share = len(SAMPLES) // NODES
    taken_by_others: list[int] = []
    has_help = Event()

    def hold_node_0(batches: Iterable[Tensor], node: int) -> Iterator[Tensor]:
        for batch in batches:
            if node == 0:
                assert has_help.wait(60)
            else:
                taken_by_others.extend(batch.tolist())
                if len(taken_by_others) > len(SAMPLES) - share:
                    has_help.set()
            yield batch

    def work(session: Session) -> list[int]:
        loop: Any = Loop.start(session, build_wrap_arguments("streaming"))
        return train(loop, hold_node_0(loop.optimizer.epoch(load_common(), 0), session.world.rank))

    seen = in_sessions(work)
    assert sorted(chain(*seen)) == [*SAMPLES]
    assert len(seen[0]) < share


@pytest.mark.parametrize("data", DATA)
@pytest.mark.parametrize("algorithm", PACES)
@pytest.mark.parametrize("accumulation", [1, 3])
@pytest.mark.long_except("1-dsgd-own", "3-dsgd-common", "1-streaming-own")
def test_nodes_with_unequal_numbers_of_batches_end_together(algorithm: str, data: str, accumulation: int) -> None:
    load, samples = DATA[data]

    def work(session: Session) -> tuple[list[int], int]:
        loop: Any = Loop.start(session, {"algorithm": algorithm})
        seen = train(loop, loop.optimizer.epoch(load(session), 0), accumulation=accumulation)
        return seen, loop.optimizer.loop.job_step

    seen, steps = zip(*in_sessions(work), strict=True)
    assert sorted(chain(*seen)) == samples
    assert len({*steps}) == 1
    if (algorithm, accumulation) == ("dsgd", 1):
        spare_steps = data == "own"  # without a length, nodes learn only in a step that all are done
        assert 0 <= steps[0] - (max(map(len, seen)) + 1) // 2 <= spare_steps
    if data == "own":
        assert seen[1] == [*Stream(1)]


@pytest.mark.parametrize("data", DATA)
@pytest.mark.parametrize("algorithm", PACES)
@pytest.mark.parametrize("steps", [2, 4])
@pytest.mark.long_except("2-streaming-common", "4-dsgd-own")
def test_a_resumed_job_goes_on_with_the_samples_that_it_has_not_seen(algorithm: str, data: str, steps: int) -> None:
    load, samples = DATA[data]

    def begin(session: Session) -> tuple[list[int], dict[str, Any]]:
        loop: Any = Loop.start(session, {"algorithm": algorithm})
        loader = load(session)
        train(loop, loop.optimizer.epoch(loader, 0))
        batches = loop.optimizer.epoch(loader, 1)
        seen = train(loop, islice(batches, steps))
        batches.close()
        return seen, loop.wrapped.state_dict()

    before, states = zip(*in_sessions(begin), strict=True)

    def resume(session: Session) -> list[int]:
        loop: Any = Loop.start(session, {"algorithm": algorithm})
        loop.wrapped.load_state_dict(states[session.world.rank] | {"weights": None})
        loader = load(session)
        assert not train(loop, loop.optimizer.epoch(loader, 0))
        return train(loop, loop.optimizer.epoch(loader, 1))

    assert sorted(chain(*before, *in_sessions(resume))) == samples


def test_a_load_in_the_middle_of_a_job_goes_back_in_the_data() -> None:
    def work(session: Session) -> list[int]:
        loop: Any = Loop.start(session, {"algorithm": "dsgd"})
        loader = load_own(session)
        train(loop, loop.optimizer.epoch(loader, 0))
        saved = loop.wrapped.state_dict()
        train(loop, loop.optimizer.epoch(loader, 1))
        loop.wrapped.load_state_dict(saved)
        return train(loop, loop.optimizer.epoch(loader, 1))

    assert [*chain(*in_sessions(work))] == OWN_SAMPLES


def test_a_loop_of_steps_repeats_no_sample_before_all_are_used() -> None:
    def work(session: Session) -> list[int]:
        loop: Any = Loop.start(session, {"algorithm": "streaming"})
        batches = loop.optimizer.batches(load_common())
        return train(loop, (next(batches) for _ in loop.optimizer.steps(25)))

    counts = Counter(chain(*in_sessions(work)))
    assert sorted(counts) == [*SAMPLES]
    assert {*counts.values()} == {1, 2}


def test_a_sampler_counts_the_steps_of_an_epoch_and_may_keep_the_order(session: Session) -> None:
    assert (len(load_common()), len(load_common(drop_last=True))) == (17, 16)
    loop: Any = Loop.start(session, {"algorithm": "none"})
    batches = loop.optimizer.batches(load_common(shuffle=False, drop_last=True))
    assert torch.cat([*islice(batches, 51)]).tolist() == [*range(100), 0, 1]


def test_wrong_data_get_one_line(session: Session) -> None:
    optimizer: Any = Loop.start(session, {"algorithm": "dsgd"}).optimizer
    mistakes: dict[str, Callable[[], object]] = {
        "write `for batch in optimizer.epoch": lambda: [*load_common()],
        "batch_sampler=sampler": lambda: optimizer.epoch(DataLoader(SAMPLES, sampler=EpochSampler(SAMPLES, 2)), 0),
        "found a Stream for EpochSampler": lambda: EpochSampler(Stream(0), 2),
        "found batch_size=0": lambda: EpochSampler(SAMPLES, 0),
        "found 101 samples": lambda: EpochSampler(SAMPLES, 200, drop_last=True),
        "found a list_iterator as the loader": lambda: optimizer.epoch(iter([1]), 0),
        "found epoch=-1": lambda: optimizer.epoch([1], -1),
        "has no batch in epoch 0": lambda: next(optimizer.batches([])),
    }
    for line, mistake in mistakes.items():
        with pytest.raises(ConfigError, match=line):
            mistake()


@pytest.mark.parametrize(("small", "is_told"), [(2, True), (64, False)])
def test_very_unequal_batches_get_a_warning(small: int, is_told: bool, event_log: EventLog) -> None:
    def work(session: Session) -> None:
        loop = Loop.start(session, {"algorithm": "dsgd"})
        for _ in range(6):
            (loop.model(torch.randn(small if session.world.rank == 2 else 256, 12)) - 1).square().mean().backward()
            loop.optimizer.step()
        loop.wrapped.driver.coordination.reporter.send()
        loop.wrapped.driver.gather({session.world.rank: [0.0]})

    in_sessions(work)
    lines = [record.getMessage() for record in event_log.records if vars(record).get("event") == "unequal_batches"]
    assert len(lines) == is_told
    assert all("128 times as large as those of node 2" in line for line in lines)


def test_the_surviving_trees_apply_each_sample_once() -> None:
    """Each sample has a weight of its own, which its step lowers by one over the number of nodes that finish it.

    No node reads another's record, as between hosts whose replicas of the store lag. Two could then take one batch.
    """
    samples = range(120)

    def run(world: World) -> Tensor:
        session = Session(world)
        model = torch.nn.Embedding.from_pretrained(torch.zeros(len(samples), 1), freeze=False)  # type: ignore[no-untyped-call]
        inner = torch.optim.SGD(model.parameters(), lr=1)
        _, optimizer = session.wrap(model, inner, algorithm={"name": "tree-allreduce", "bits": 32}, topology="complete")
        node: Any = session.find_wrapped(model).replica.node
        # Node 0 is cut off before it has sent its gradient, and when the others can finish without it.
        saboteur = CutJob([100, 1, 1] if world.rank == 0 else []).sabotage(node)
        loader = DataLoader(samples, batch_sampler=EpochSampler(samples, 1))  # type: ignore[arg-type]
        for batch in optimizer.epoch(loader, 0):
            next(saboteur, None)
            optimizer.zero_grad()
            model(batch).sum().backward()
            optimizer.step()
            if len(node.readmission.keeper.views.links) < 2:
                sleep(0.01)  # leave the processor to the node that comes back
        session.close()
        return model.weight.detach()

    with patch.object(DataPosition, "read"):
        weights = on_ranks(3, run, wire="shared-memory", survive=True)[1]
    assert {round(-1 / weight, 3) for weight in weights.flatten().tolist() if weight} == {2, 3}
    assert weights.count_nonzero() == len(samples)
