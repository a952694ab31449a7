"""A free run that was stopped at a cut and resumed equals the one that never was: in virtual time bit for bit."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from decentral.algorithms import ASYNCHRONOUS_METHODS, HUB_METHODS
from decentral.errors import ConfigError, PreemptedError
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.preparation.simulator_setup import EVENT_LOG_FILE
from tests.experiment.checkpoint.asynchronous_runs import CLOCK, STEPS, TIME, VARIATIONS, stopped
from tests.experiment.checkpoint.runs import NODES, Place, models
from tests.experiment.notices import BIASED, NOTHING_LEFT, ignore


def checkpoints(run: Path) -> list[str]:
    return sorted(path.name for path in (run / "checkpoints").iterdir())


def record(run: Path) -> Sequence[object]:
    return models(run), (run / "metrics.jsonl").read_text(), (run / EVENT_LOG_FILE).read_text()


def test_everyone_is_stopped_and_resumed() -> None:
    sections = [variation["algorithm"] for variation in VARIATIONS.values()]
    named = {section if isinstance(section, str) else section["name"] for section in sections}
    assert {*ASYNCHRONOUS_METHODS, *HUB_METHODS} == named


@pytest.mark.parametrize("variation", VARIATIONS.values(), ids=VARIATIONS)
@pytest.mark.long_except("ad-psgd", "fedbuff")
@ignore(BIASED, NOTHING_LEFT)
def test_it_goes_on_with_the_same_bits(variation: dict[str, Any], tmp_path: Path) -> None:
    """From its first checkpoint, and its last, where nothing is left to do: models, metrics and all events."""
    place = Place(tmp_path, **STEPS | {"evaluate_every": 7} | variation)
    whole = place.simulate("whole")
    first, *_, last = CheckpointStore(whole).list_rounds()
    assert 0 < first < last
    for round in (first, last):
        again = stopped(whole, f"stopped-{round}")
        for node in range(NODES):
            (again / "models" / f"node-{node}.safetensors").unlink()
        place.simulate(again.name, resume=f"round-{round}")
        assert record(again) == record(whole), round
        assert checkpoints(again) == checkpoints(whole), round


SIGNALED = '''
import os, signal
from dataclasses import dataclass
from decentral.algorithms.asynchronous.swift import Swift

@dataclass(frozen=True, kw_only=True)
class Signaled(Swift):
    """Sends this process the signal SIGNAL in the sixth step of node 1, once."""

    async def step(self, state, peer):
        if peer.round == 6 and peer.node == 1 and (name := os.environ.pop("SIGNAL", "")):
            os.kill(os.getpid(), getattr(signal, name))
        return await super().step(state, peer)
'''


def test_a_signal_cuts_the_run_where_all_end_their_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run that SIGTERM ended and that goes on equals one that SIGUSR1 cut there. No copy of a model is saved."""
    (tmp_path / "signaled_swift.py").write_text(SIGNALED)
    place = Place(tmp_path, **STEPS, algorithm="signaled_swift:Signaled", evaluate_every=6)
    monkeypatch.setenv("SIGNAL", "SIGUSR1")
    whole = place.simulate("whole", checkpoint={"keep": 9})
    monkeypatch.setenv("SIGNAL", "SIGTERM")
    with pytest.raises(PreemptedError, match=r"round 6 is checkpointed: resume with `decentral simulate"):
        place.simulate("run", checkpoint={"keep": 9})
    assert checkpoints(whole) == checkpoints(tmp_path / "run") == ["round-00000006"]
    saved = [CheckpointStore(whole).round_folder(6) / f"node-{node}.json" for node in range(NODES)]
    courses = [json.loads(path.read_text())["course"]["object"][2] for path in saved]
    assert [course["steps"] for course in courses] == [5, 7, 5]
    assert [len(course["kept"]["dict"]) for course in courses] == [0, 0, 0]
    assert record(place.simulate("run", resume="", checkpoint={})) == record(whole)
    assert len((whole / "metrics.jsonl").read_text().splitlines()) == 4


def test_a_job_of_more_steps_than_lie_between_cuts_comes_to_its_end(tmp_path: Path) -> None:
    job = {"name": "fedasync", "every": 7}
    run = Place(tmp_path, **STEPS, topology="star", algorithm=job, partition="iid").simulate(
        "run", checkpoint={"every": 3}
    )
    rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    assert [row["bytes_sent"][1] > 0 for row in rows] == [False, True, True, True, True]
    assert sum(rows[-1]["free_run"]["staleness"][0]) == 4, "two jobs of each of two nodes"


@pytest.mark.parametrize("algorithm", ["async-gradient-push", "fedasync"])
@pytest.mark.long_except(every=2)
@ignore(BIASED)
def test_it_moves_between_ranks_and_the_simulator(algorithm: str, tmp_path: Path) -> None:
    """No bits are promised where time is real: each goes on from where the other was."""
    place = Place(tmp_path, **STEPS, topology="star", algorithm=algorithm)
    place.on_ranks("run", rounds=6)
    place.simulate("run", resume="", rounds=10)
    run = place.on_ranks("run", resume="", wire="shared-memory", rounds=16)
    rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    assert [row["round"] // 4 for row in rows] == [0, 1, 2, 3, 4], "ranks see a row late, by the next checkpoint"
    assert rows[-1]["free_run"]["steps"] == [16] * NODES
    assert [row["seconds"] for row in rows] == sorted(row["seconds"] for row in rows)
    assert rows[-1]["accuracy"] > rows[0]["accuracy"]
    for checkpoint in (run / "checkpoints").iterdir() if algorithm == "async-gradient-push" else ():
        weights = [load_file(checkpoint / f"node-{node}.safetensors")["state.weight"] for node in range(NODES)]
        assert sum(map(float, weights)) == pytest.approx(NODES, abs=1e-9)


@pytest.mark.parametrize(
    ("change", "told", "at"),
    [
        ({**TIME, "checkpoint": {"every": 5}}, "give every_s, in seconds, instead", ("checkpoint", "every")),
        ({"checkpoint": {"every_s": 5}}, "takes `rounds` steps per node, so set `every`", ("checkpoint", "every_s")),
        (
            {"algorithm": "dsgd", "checkpoint": {"every_s": 5}},
            "runs for a number of rounds, so set `every`",
            ("checkpoint", "every_s"),
        ),
    ],
)
def test_the_other_unit_is_refused(change: dict[str, Any], told: str, at: Sequence[str], tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=told) as refused:
        Place(tmp_path, **STEPS | {"algorithm": "swift"} | change).simulate("run")
    assert refused.value.at == at


def test_what_would_not_be_the_same_run_is_refused(tmp_path: Path) -> None:
    place = Place(
        tmp_path, **STEPS | TIME | {"evaluate_every_s": 4.0, "clock": CLOCK | {"gradient_s": 0.5}}, algorithm="swift"
    )
    run = place.simulate("run")
    with pytest.raises(ConfigError, match=r"found 9\.0; the checkpoint has 4\.0"):
        place.simulate("run", resume="", duration_s=9.0)
    log = (run / EVENT_LOG_FILE).read_text()
    (run / EVENT_LOG_FILE).write_text(log[:99])
    with (
        pytest.raises(ConfigError, match="the event log has 99 bytes, and had"),
    ):
        place.simulate("run", resume=f"round-{CheckpointStore(run).list_rounds()[0]}")
