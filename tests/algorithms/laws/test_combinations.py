"""A method with other parts than its paper's is refused in one line, or obeys the laws that all methods obey."""

from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor

from decentral.algorithms.gossip.dsgd import DSGD
from decentral.config.registry import MIXERS, class_of
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.interface.guarantees import Guarantee
from tests.algorithms.laws import equal_models, half_precision
from tests.algorithms.laws import paused_runs as paused_node
from tests.algorithms.laws import rising_rates as rising_rate
from tests.algorithms.laws.combinations import (
    WITH_ANY_MIXER,
    Section,
    build_combination,
    choose_topology,
    describe,
    draw_all,
    prepare_or_refuse,
)
from tests.algorithms.laws.methods import build_settings, prepare_run
from tests.experiment.checkpoint.asynchronous_runs import stopped
from tests.experiment.checkpoint.runs import Place, metrics
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ROUNDS, SAVED_AT, WIRE, Script
from tests.integrations.loop.state.round_trip import write_and_read

pytestmark = [
    IGNORE_NOTICES_OF_METHODS,
    pytest.mark.filterwarnings("ignore:resuming from round", "ignore:.* lag behind the models"),
]
LONG = pytest.mark.long

QUICK_DRAWS, LONG_DRAWS = 3, 30
PROMISED: list[Section] = [
    {"name": "qg-dsgdm", "compression": "sign", "every": 4, "consensus_step": 0.4},
    {"name": "qg-dsgdm", "mixer": "pairwise", "compression": "bf16"},
    {"name": "qg-dsgdm", "mixer": "newest-value", "every": 2},
    {"name": "qg-dsgdm", "order": "adapt-while-communicate"},
    {"name": "hierarchical", "group": 2, "between": "slices", "compression": "sign", "consensus_step": 0.4},
    {"name": "noloco", "every": 2, "mixer": "newest-value"},
    {"name": "ad-psgd", "every": 2, "compression": "fp16"},
    {"name": "mcgd", "every": 2, "compression": "bf16"},
    {"name": "hierarchical", "group": 2, "mixer": "pairwise", "compression": "bf16"},
    {"name": "hierarchical", "group": 3, "mixer": "newest-value", "every": 2},
    {"name": "async-gradient-push", "every": 2, "compression": "bf16"},
    {"name": "async-sgd", "compression": "fp16"},
    {"name": "fedasync", "every": 2, "compression": "bf16"},
    {"name": "fedbuff", "every": 2, "buffer": 2, "compression": "bf16"},
    *({"name": name, "mixer": "scheduled-streams"} for name in WITH_ANY_MIXER if name != "hierarchical"),
    {"name": "hierarchical", "group": 2, "between": "slices", "mixer": "scheduled-streams"},
    {"name": "hierarchical", "group": 3, "order": "adapt-while-communicate", "mixer": "scheduled-streams"},
    {"name": "dsgd", "every": 2, "mixer": {"name": "scheduled-streams", "bits": 4, "outer_momentum": 0.3}},
]
"""Combinations that must not be refused."""


def list_cases(sections: list[Section], quick: int) -> list[Any]:
    return [pytest.param(each, id=describe(each), marks=[LONG] * (i >= quick)) for i, each in enumerate(sections)]


def select(section: Section, *keys: str) -> dict[str, Any]:
    settings = build_combination(section)
    return {key: settings[key] for key in keys}


def check_unused_layer(section: Section) -> None:
    settings = select(section, "algorithm", "topology", "nodes", "clock")
    assert equal_models.train_in_experiment(section["name"], 1.0, rounds=6, **settings) == {"used"}


def check_half_precision(section: Section, is_asynchronous: bool) -> None:
    def measure_progress(session: Session, dtype: torch.dtype) -> float:
        start, build = half_precision.STARTS[torch.bfloat16], partial(torch.optim.SGD, lr=half_precision.GAP)
        weights = torch.full((half_precision.SIZE,), start, dtype=dtype)
        loop = half_precision.Loop.wrap(session, weights, build, **select(section, "algorithm", "topology"))
        weights, wrapped = loop.train(range(8), half_precision.draw_rare_steps), session.find_wrapped(loop.model)
        assert is_asynchronous or torch.equal(weights, wrapped.model.x.to(dtype))
        progress = (start - wrapped.model.x.double()).mean().item()
        with wrapped.use_average(20.0):  # so that no rank leaves while others step
            return progress

    def train(dtype: torch.dtype) -> float:
        return sum(in_sessions(partial(measure_progress, dtype=dtype), build_combination(section)["nodes"], wire=WIRE))

    if is_asynchronous:  # whose progress depends on timing
        assert train(torch.bfloat16) > 0
    else:
        assert train(torch.bfloat16) == pytest.approx(train(torch.float32), rel=0.05)


def train_with_factors(name: str, topology: str, factors: Sequence[float], **settings: Any) -> float:
    """Return the last test loss of the worst model, with these factors on the rate."""
    with TemporaryDirectory() as folder:
        settings |= {"topology": topology, "clock": {"gradient_s": 1.0}}
        return rising_rate.train_in_experiment(name, factors, Path(folder), **settings)


@cache
def measure_dsgd_loss(topology: str, nodes: int) -> float:
    return train_with_factors("dsgd", topology, rising_rate.JUMPS, nodes=nodes)


def check_rising_rate(section: Section) -> None:
    topology, nodes = choose_topology(section), 6 if "group" in section else 4
    train = partial(train_with_factors, section["name"], topology, algorithm=section, nodes=nodes)
    assert not rising_rate.is_harmed(train, rising_rate.JUMPS, measure_dsgd_loss(topology, nodes))


def check_resume(section: Section, folder: Path, **settings: Any) -> None:
    clock = {"gradient_s": 0.2, "varies": "exponential", "latency_s": 0.02}
    settings = {"clock": clock, "checkpoint": {"every": 5, "keep": 9}, "rounds": 8} | settings
    place = Place(folder, **build_combination(section, **settings))
    whole = place.simulate("whole")
    again = stopped(whole, "again")
    for file in (again / "models").glob("node-*"):
        file.unlink()
    place.simulate(again.name, resume=min(path.name for path in (whole / "checkpoints").iterdir()))
    files = [{file.name: file.read_bytes() for file in (run / "models").glob("node-*")} for run in (whole, again)]
    assert files[0] == files[1] != {}
    assert metrics(again) == metrics(whole)


def train_with_a_restart(prepared: PreparedRun, settings: dict[str, Any]) -> list[Tensor]:
    def first_job(session: Session) -> Any:
        script = Script(session, prepared, settings)
        script.train(SAVED_AT)
        return write_and_read([[part.state_dict() for part in script.parts], script.batches.taken])

    def second_job(session: Session) -> Tensor:
        script = Script(session, prepared, settings)
        states, script.batches.taken = saved[session.world.rank]
        for part, state in zip(script.parts, states, strict=True):
            part.load_state_dict(state)
        script.train(ROUNDS)
        model = flat_parameters(script.model)
        script.average()
        return model

    saved = in_sessions(first_job, prepared.nodes, wire=WIRE)
    return in_sessions(second_job, prepared.nodes, wire=WIRE)


def check_real_links(section: Section, is_asynchronous: bool) -> None:
    optimizer = {"lr": 0.05, "weight_decay": 0.01, "schedule": {"name": "cosine", "rounds": ROUNDS + 1}}
    settings = build_combination(section, rounds=ROUNDS, optimizer=optimizer)
    prepared = prepare_run(settings)
    simulated = simulate(prepared, lambda *_: None)
    expected = torch.stack([flat_parameters(simulated[node]) for node in range(prepared.nodes)])
    models, start = torch.stack(train_with_a_restart(prepared, settings)), prepared.task.initial_vector()
    if is_asynchronous:
        ours, theirs = models.mean(0) - start, expected.mean(0) - start
        assert torch.cosine_similarity(ours, theirs, dim=0) > 0.2
        assert 0.1 < ours.norm() / theirs.norm() < 5
    else:
        assert torch.equal(models, expected)
        groups = models.split(section.get("group", 1))  # an asynchronous leader is one mixing ahead of its members
        assert all(torch.equal(member, group[0]) for group in groups for member in group)


def check_laws(section: Section, prepared: PreparedRun, folder: Path) -> None:
    assert prepared.algorithm is not None
    check_unused_layer(section)
    if not prepared.algorithm.works_on_request:  # the loop of this law is not `optimizer.steps`
        check_half_precision(section, prepared.algorithm.is_asynchronous)
    check_rising_rate(section)
    check_resume(section, folder)
    check_real_links(section, prepared.algorithm.is_asynchronous)


@pytest.mark.parametrize("section", list_cases(draw_all()[:LONG_DRAWS], QUICK_DRAWS))
def test_a_drawn_combination_obeys_the_laws_or_is_refused_in_one_line(section: Section, tmp_path: Path) -> None:
    prepared = prepare_or_refuse(section)
    if isinstance(prepared, str):
        assert len(prepared.splitlines()) == 1
    else:
        check_laws(section, prepared, tmp_path)


@pytest.mark.parametrize("section", list_cases(PROMISED, 1))
def test_a_promised_combination_obeys_the_laws(section: Section, tmp_path: Path) -> None:
    check_laws(section, prepare_run(build_combination(section)), tmp_path)


def test_an_asynchronous_combination_runs_for_a_duration_and_resumes(tmp_path: Path) -> None:
    duration = {"duration_s": 2.5, "evaluate_every_s": 0.7, "checkpoint": {"every_s": 1.1, "keep": 9}}
    check_resume({"name": "qg-dsgdm", "mixer": "pairwise", "compression": "bf16"}, tmp_path, **duration)
    first, *_, last = metrics(tmp_path / "whole")
    assert last["test_loss"] < first["test_loss"]


@LONG
@pytest.mark.parametrize(
    "section",
    [{"name": "qg-dsgdm"}, *({"name": "hierarchical", "group": 2, "between": way} for way in ("leaders", "slices"))],
    ids=describe,
)
def test_a_consensus_step_that_is_left_out_is_searched(section: Section) -> None:
    prepared = prepare_run(build_combination(section | {"compression": "sign"}))
    assert 0 < getattr(prepared.algorithm, "consensus_step", 0) <= 1
    evaluations: list[Evaluation] = []
    simulate(prepared, evaluations.append)
    assert (evaluations[-1].test_loss or 9) < (evaluations[0].test_loss or 0)


@pytest.mark.parametrize("mixer", [{"mixer": "newest-value"}, {"compression": "sign", "consensus_step": 0.4}], ids=str)
def test_gasloc_warns_of_its_default_momentum_with_a_mixer_that_lags(mixer: Section) -> None:
    """With few local steps it diverges, where momentum 0.5 or exact gossip converges."""
    with pytest.warns(UserWarning, match="lag behind the models"):
        prepare_run(build_combination({"name": "gasloc", **mixer}))


def test_scheduled_streams_are_prepared_without_a_warning_of_pydantic() -> None:
    """Pydantic warns of an int that is the default of a float."""
    prepare_run(build_combination({"name": "dsgd", "mixer": "scheduled-streams"}))


RULES: dict[str, dict[str, Any]] = {
    "noloco": {"every": 2},
    "qg-dsgdm": {},
    "dsgd": {"every": 2},
    "qg-dadam": {"beta1": 0.5, "beta2": 0.9, "variant": "paper"},  # `sum` swings below its unpaused error
    "gasloc": {"every": 2, "outer_momentum": 0.5},
    "slowmo": {"every": 2, "average": "none"},
}
"""Options with which each rule converges in the problem of the paused node."""
ASYNCHRONOUS_MIXERS = [name for name in MIXERS if class_of(name).is_asynchronous]


@pytest.mark.parametrize("mixer", ASYNCHRONOUS_MIXERS)
@pytest.mark.parametrize("name", [pytest.param(name, marks=[LONG] * bool(i)) for i, name in enumerate(RULES)])
def test_a_paused_node_does_not_undo_the_progress_of_the_others(name: str, mixer: str) -> None:
    """Outer steps must not take the jump by which a node catches up for its progress, or they carry the others past the
    optimum. Momentum overshoots without any pause too, so only what the pause adds counts."""
    rounds = name == "dsgd" and Guarantee.ROUNDING in class_of(mixer).guarantees
    options = RULES[name] | {"mixer": mixer} | ({"compression": "bf16"} if rounds else {})
    unpaused = paused_node.measure_errors(name, paused_node.Pauses(nodes=()), **options)[0]
    others = paused_node.measure_errors(name, paused_node.Pauses(), **options)[0]
    assert others[100:].max() <= unpaused[100 // 3 :].max() + paused_node.TOLERANCE
    setback, usual = (paused_node.measure_setback(errors[120:]) for errors in (others, unpaused))
    assert setback <= usual + paused_node.TOLERANCE


@pytest.mark.parametrize(
    ("inner", "advice"),
    [
        ({"name": "qg-dsgdm", "compression": "sign", "consensus_step": 0.4}, "use `mixer: exact`"),
        ({"name": "dsgd", "mixer": "pairwise"}, "use `mixer: exact`"),
        ({"name": "hierarchical", "group": 1, "mixer": "pairwise"}, "another method"),  # which no mixer would help
    ],
)
def test_a_refusal_that_the_mixer_causes_advises_another_mixer(inner: Section, advice: str) -> None:
    for wrapper in ("robust", "consensus-control"):
        section = build_settings(wrapper)["algorithm"] | {"of": inner}
        assert advice in str(prepare_or_refuse(section))


@pytest.mark.parametrize(
    ("mixer", "compression", "added"),
    [
        ("damped", "none", ["mixer=damped"]),
        ({"name": "pairwise", "max_delay": 2}, "none", []),
        ("public-copies", "sign", []),
        ("pairwise", "bf16", ["mixer=pairwise", "compression=bf16"]),
    ],
)
def test_dsgd_counts_as_published_only_with_a_published_mixer(
    mixer: Any, compression: str, added: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(MIXERS, "damped", "decentral.algorithms.mixers.mixer:MessageMixer")  # which says nothing
    assert DSGD.list_additions(SimpleNamespace(mixer=mixer, compression=compression)) == added
