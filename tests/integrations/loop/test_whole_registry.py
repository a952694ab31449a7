"""Each method of the registry trains, saves and resumes through `wrap` with the results of its experiment.

The experiment is simulated; other tests show that `decentral train` has the simulator's bits.
"""

from threading import Event
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR

from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError, Notice
from decentral.experiment.run import simulate
from decentral.experiment.setup.preparation import PreparedRun
from decentral.experiment.training.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.runtime.transport.messaging import small_vectors
from tests.algorithms.laws.methods import IN_REAL_SECONDS, NODES, build_settings, prepare_run
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.state.test_saved_state import write_and_read
from tests.support.combinations import for_each

pytestmark = IGNORE_NOTICES_OF_METHODS

SAVED_AT, ROUNDS = 5, 12
WIRE = "shared-memory"  # whose all-reduce adds in the order of the simulator
NEEDS_SAMPLES, NEEDS_SERVER = "needs more of the samples", "needs a server"
REFUSALS = {
    **dict.fromkeys(("lead-lsvrg", "mime", "mime-lite", "fedga", "gradalign"), NEEDS_SAMPLES),  # full gradients
    **dict.fromkeys(("trust-distillation", "feddf"), NEEDS_SAMPLES),  # predictions for samples that all share
    **dict.fromkeys(("dp-sgd", "diff2", "curriculum"), NEEDS_SAMPLES),  # the gradient or loss of each sample
    **dict.fromkeys(("scaffold", "fedspeed", "fedaware"), f"{NEEDS_SERVER}|{NEEDS_SAMPLES}"),
}
"""Methods that `wrap` does not take, with the reason that they declare."""
ELSEWHERE = {"ddp": "needs torch's default process group, which threads cannot have; see test_beside_torch"}


def choose_steps(name: str) -> tuple[int, int]:
    """Return the step at which a method is saved, and its last; it communicates before the first and between both."""
    if class_of(name).is_asynchronous:
        return SAVED_AT, ROUNDS
    section = build_settings(name)["algorithm"]
    options = section if isinstance(section, dict) else {}
    period = options.get("every", getattr(class_of(name), "every", 1)) + options.get("delay", 0)
    return max(3, period + 1), max(5, 2 * period)


def choose_settings(name: str) -> dict[str, Any]:
    _, rounds = choose_steps(name)
    settings = build_settings(name, rounds=rounds, evaluate_every=rounds)
    if isinstance(settings["algorithm"], dict) and settings["algorithm"].get("visits", 1) > 1:
        settings["algorithm"] = settings["algorithm"] | {"tokens": 1}  # which of several comes first is up to timing
    if isinstance(settings["algorithm"], dict) and "every_s" in settings["algorithm"]:  # real seconds in `wrap`
        settings |= {"algorithm": settings["algorithm"] | IN_REAL_SECONDS, "clock": {"gradient_s": 0.01}}
    schedule = {"name": "cosine", "rounds": settings["rounds"] + 1}
    unwrappable = ("participation", "order", "regularizers", "sparsity", "batch_policy")
    settings = {key: value for key, value in settings.items() if key not in unwrappable}
    return settings | {"optimizer": {"lr": 0.05, "weight_decay": 0.01, "schedule": schedule}}


class Script:
    """What a user would write for the experiment, on one rank."""

    def __init__(self, session: Session, prepared: PreparedRun, settings: dict[str, Any]) -> None:
        task, rank, factory = prepared.training_task, session.world.rank, prepared.optimizer_factory
        self.model, self.loss = task.build_module(), task.data.loss
        self.batches = task.build_batches(rank)
        arguments = {key: settings[key] for key in ("algorithm", "topology")}
        samples = len(task.shards[rank]) or 1
        optimizer = factory.constructor(self.model.parameters(), **factory.options)
        _, self.optimizer = session.wrap(self.model, optimizer, seed=task.seed, samples=samples, **arguments)
        assert factory.lr_factor is not None
        self.scheduler = LambdaLR(self.optimizer, factory.lr_factor)
        self.wrapped = session.find_wrapped(self.model)
        self.parts: list[Any] = [self.model, self.optimizer, self.scheduler, self.wrapped]

    def train(self, steps: int) -> None:
        for _ in self.optimizer.steps(steps, scheduler=self.scheduler):
            inputs, targets = self.batches.next()

            def closure(inputs: Tensor = inputs, targets: Tensor = targets) -> Tensor:
                self.optimizer.zero_grad()
                loss = self.loss(self.model(inputs), targets)
                loss.backward()  # type: ignore[no-untyped-call]
                return loss

            self.optimizer.step(closure)

    def average(self) -> Tensor:
        with self.wrapped.use_average(patience_s=20.0):
            return flat_parameters(self.model)


def train_with_a_restart(
    prepared: PreparedRun, settings: dict[str, Any], saved_at: int
) -> list[tuple[Tensor, Tensor, int]]:
    """Return each rank's model, the averaged one and the job's step, of a job that was saved and restarted."""

    def first_job(session: Session) -> Any:
        script = Script(session, prepared, settings)
        script.train(saved_at)
        return write_and_read([[part.state_dict() for part in script.parts], script.batches.taken])

    saved = in_sessions(first_job, NODES, wire=WIRE)

    def second_job(session: Session) -> tuple[Tensor, Tensor, int]:
        script = Script(session, prepared, settings)
        states, script.batches.taken = saved[session.world.rank]
        for part, state in zip(script.parts, states, strict=True):
            part.load_state_dict(state)
        loaded = flat_parameters(script.model)
        script.train(1)  # which is skipped
        assert torch.equal(flat_parameters(script.model), loaded)
        script.train(settings["rounds"] - 1)
        return flat_parameters(script.model), script.average(), script.scheduler.last_epoch

    with patch.object(small_vectors, "SMALL_BYTES", 1 << 20):  # the first job has mixed as large models do
        return in_sessions(second_job, NODES, wire=WIRE)


@pytest.mark.filterwarnings("ignore:.*so it is skipped")
@pytest.mark.parametrize("name", [name for name in METHODS if name not in REFUSALS | ELSEWHERE])
def test_a_method_trains_saves_and_resumes_as_in_an_experiment(name: str) -> None:
    settings = choose_settings(name)
    prepared = prepare_run(settings)
    simulated = simulate(prepared, lambda *_: None)
    expected = [flat_parameters(simulated[node]) for node in range(NODES)]
    saved_at, _ = choose_steps(name)
    models, averages, steps = zip(*train_with_a_restart(prepared, settings, saved_at), strict=True)
    assert set(steps) == {settings["rounds"]}
    assert all(torch.equal(average, averages[0]) for average in averages)
    if not class_of(name).is_asynchronous:
        assert all(map(torch.equal, models, expected))
        return
    # The order of messages depends on timing, so the step from the start is only about the simulated one.
    start = prepared.task.initial_vector()
    is_hub = prepared.algorithm is not None and prepared.algorithm.works_on_request
    ours, theirs = averages[0] - start, (expected[0] if is_hub else torch.stack(expected).mean(0)) - start
    assert torch.cosine_similarity(ours, theirs, dim=0) > 0.2
    assert 0.1 < ours.norm() / theirs.norm() < 5


@pytest.mark.filterwarnings("ignore:.*so it is skipped")
@pytest.mark.parametrize("first", range(2))
def test_ranks_that_saved_different_steps_skip_the_same_loops(first: int) -> None:
    settings = choose_settings("streaming")
    prepared, has_begun = prepare_run(settings), Event()

    def job(session: Session) -> int:
        script, rank = Script(session, prepared, settings), session.world.rank
        script.optimizer.loop.job_step = SAVED_AT - rank % 2  # as after a `break` in the last step
        has_begun.wait(0 if rank == first else 0.2)
        script.train(SAVED_AT)
        has_begun.set()
        script.train(ROUNDS - SAVED_AT)
        script.average()
        return script.optimizer.loop.job_step

    assert in_sessions(job, NODES, wire=WIRE) == [ROUNDS] * NODES


def test_a_notice_names_the_line_of_the_script(session: Session) -> None:
    model = torch.nn.Linear(2, 2)
    _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="streaming")
    optimizer.loop.job_step = SAVED_AT
    with pytest.warns(Notice, match="must begin with its first epoch") as caught:
        assert not [*optimizer.steps(SAVED_AT)]
    assert [each.filename for each in caught] == [__file__]


@for_each(name=REFUSALS)
def test_the_other_methods_say_why_they_cannot(name: str, session: Session) -> None:
    model = torch.nn.Linear(2, 2)
    with pytest.raises(ConfigError, match=REFUSALS[name]):
        session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm=build_settings(name)["algorithm"])
