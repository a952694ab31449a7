"""Each method of the registry trains, saves and resumes through `wrap` with the results of its experiment.

The experiment is simulated; other tests show that `decentral train` has the simulator's bits.
"""

from threading import Event
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import Tensor

from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.runtime.transport.messaging import small_vectors
from tests.algorithms.laws.methods import NODES, build_settings, prepare_run
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import (
    ELSEWHERE,
    REFUSALS,
    ROUNDS,
    SAVED_AT,
    WIRE,
    Script,
    choose_settings,
    choose_steps,
)
from tests.integrations.loop.state.round_trip import write_and_read
from tests.support.combinations import for_each

pytestmark = IGNORE_NOTICES_OF_METHODS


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
        script.train(1, start=0)  # which is skipped
        assert torch.equal(flat_parameters(script.model), loaded)
        script.train(settings["rounds"] - 1)
        return flat_parameters(script.model), script.average(), script.scheduler.last_epoch

    with patch.object(small_vectors, "SMALL_BYTES", 1 << 20):  # the first job has mixed as large models do
        return in_sessions(second_job, NODES, wire=WIRE)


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


@for_each(name=REFUSALS)
def test_the_other_methods_say_why_they_cannot(name: str, session: Session) -> None:
    model = torch.nn.Linear(2, 2)
    with pytest.raises(ConfigError, match=REFUSALS[name]):
        session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm=build_settings(name)["algorithm"])
