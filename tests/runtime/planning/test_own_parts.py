"""A user's compressor, mixer or update rule does what its built-in twin does, in experiments and in `wrap`."""

from dataclasses import fields
from pathlib import Path
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral import speedup
from decentral.compression import RandomKey, Space, build_compressor
from decentral.config.networks import LinkTable
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError
from decentral.experiment.api.settings import to_plain
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.runtime.emulation.paced_links import PacedLink, Pacer
from decentral.runtime.transport.frames import Header, RunInfo, write_frame
from tests.algorithms.laws.methods import EXPERIMENT, build_settings, prepare_run
from tests.experiment.checkpoint.asynchronous_runs import stopped
from tests.experiment.checkpoint.runs import Place, metrics
from tests.experiment.report.conftest import blank_curves  # noqa: F401
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import WIRE, Script
from tests.runtime.planning import own_parts as parts
from tests.support.combinations import for_each, for_each_row

pytestmark = [
    IGNORE_NOTICES_OF_METHODS,
    pytest.mark.filterwarnings(
        "ignore:resuming from round", "ignore:.* are declared", "ignore:.* lag behind the models"
    ),
]

BASE = EXPERIMENT | {"model": "linear", "rounds": 6, "evaluate_every": 6, "diagnostics": [], "optimizer": {"lr": 0.1}}
CLOCK = {"clock": {"gradient_s": 0.01, "rate_bit_s": "1mbit"}}
CHANGING = [nx.Graph([(0, 1), (1, 2)]), nx.Graph([(0, 2), (1, 2)])]
COMPRESSING = [name for name in METHODS if "compression" in {each.name for each in fields(class_of(name))}]


def run(settings: dict[str, Any]) -> tuple[Tensor, int, float]:
    """Return the last models, the bytes of a node, and the virtual seconds."""
    rows: list[Evaluation] = []
    modules = simulate(prepared := prepare_run(settings), lambda row, *_: rows.append(row))
    models = torch.stack([flat_parameters(modules[node]) for node in range(prepared.nodes)])
    return models, rows[-1].bytes_per_node, rows[-1].seconds


def choco(compression: Any) -> dict[str, Any]:
    return {"name": "choco", "compression": compression, "consensus_step": 0.5}


@for_each(code=[parts.halves, parts.Halves], topology=["ring", CHANGING])
def test_a_compressor_has_the_models_bytes_and_time_of_its_twin(code: Any, topology: Any) -> None:
    own, twin = (run(BASE | CLOCK | {"algorithm": choco(each), "topology": topology}) for each in (code, "bf16"))
    torch.testing.assert_close(own, twin, rtol=0, atol=0)


@pytest.mark.parametrize("name", COMPRESSING)
def test_a_declared_size_counts_as_real_bytes_in_each_method_that_takes_int8(name: str) -> None:
    def run_with(compression: Any) -> tuple[Tensor, int, float] | None:
        settings = build_settings(name, model="linear", rounds=3, **CLOCK)
        given = settings["algorithm"]
        options = {"consensus_step": 0.5} if getattr(class_of(name), "consensus_step", 0) == "auto" else {}
        algorithm = (given if isinstance(given, dict) else {"name": given}) | options | {"compression": compression}
        try:
            return run(settings | {"algorithm": algorithm})
        except ConfigError:
            return None

    coded = run_with(parts.Quantize)
    assert (coded is None) == (run_with("int8") is None)
    torch.testing.assert_close(run_with(parts.quantize), coded, rtol=0, atol=0)


def test_bounds_are_measured() -> None:
    space = Space(4000, torch.float32)
    kept, scaled = (
        build_compressor({"name": parts.sample, "share": 0.25, "unbiased": b}, space) for b in (False, True)
    )
    assert (kept.contraction, kept.variance) == (pytest.approx(0.25, rel=0.1), None)
    assert (scaled.contraction, scaled.variance) == (None, pytest.approx(3, rel=0.1))
    assert build_compressor({"name": parts.sample, "share": 0.9}, Space(100_000, torch.float32)).variance is None


def test_random_numbers_are_those_of_the_key_alone() -> None:
    compressor, x = build_compressor(parts.sample, Space(100, torch.float32)), torch.ones(100)
    before = torch.get_rng_state()
    messages = [compressor.pack(x, RandomKey(0, *key)) for key in ((0, 0), (0, 0), (1, 0), (0, 1))]
    assert [torch.equal(messages[0], message) for message in messages] == [True, True, False, False]
    assert torch.equal(torch.get_rng_state(), before)


def test_the_consensus_step_is_that_of_the_twin_and_the_size_is_called_declared() -> None:
    own, coded, twin = (
        prepare_run(BASE | {"algorithm": {"name": "choco", "compression": each}})
        for each in (parts.halves, parts.Halves, "bf16")
    )
    assert own.consensus_step == coded.consensus_step == twin.consensus_step
    assert ["declared" in " ".join(each.notes) for each in (own, coded)] == [True, False]


@pytest.mark.usefixtures("blank_curves")
def test_a_table_for_a_paper_calls_the_bytes_declared(tmp_path: Path) -> None:
    settings = BASE | {"algorithm": choco(parts.halves), "baselines": []}
    speedup(settings, simulated=True, out=tmp_path / "run").write_report()
    assert "as declared" in (tmp_path / "run/report-files/table-results.tex").read_text()


def test_an_emulated_link_charges_the_declared_size() -> None:
    class Wire:
        def __getattr__(self, _: str) -> Any:
            return lambda *_: None

    def reserve(compression: Any) -> int:
        payload = (build_compressor(compression, Space(1000, torch.float32)).allocate_message(),)
        header = Header.of(RunInfo(0, 0, 0, 2, 1.0), 0, 0, 0, payload)
        write_frame(frame := torch.empty(header.frame_bytes, dtype=torch.uint8), header, payload)
        pacer, charged = Pacer(0, LinkTable([[1e6] * 2] * 2, [[0.0] * 2] * 2)), []
        pacer.reserve_departure = lambda _, nbytes: charged.append(nbytes) or (0.0, 0.0)
        PacedLink(Wire(), 1, pacer).send(frame)
        return charged[0]

    assert reserve(parts.halves) == reserve("bf16") == 64 + 2000


@for_each(timing=[{}, {"every": 2, "overlap": 2}], topology=["ring", CHANGING])
def test_a_mixer_and_a_rule_have_the_models_of_their_twins(timing: dict[str, Any], topology: Any) -> None:
    own = {"name": parts.HeavyBall, "beta": 0.8, "mixer": {"name": parts.Damped, "share": 1}}
    settings = BASE | CLOCK | {"topology": topology}
    twin = run(settings | {"algorithm": {"name": "dsgd"} | timing, "optimizer": {"lr": 0.1, "momentum": 0.8}})
    torch.testing.assert_close(run(settings | {"algorithm": own | timing}), twin)


ALL_OWN = [
    choco({"name": parts.sample, "share": 0.7}),
    {"name": "qg-dsgdm", "mixer": parts.Damped},
    {"name": parts.HeavyBall, "compression": parts.Quantize, "consensus_step": 0.5},
]


@pytest.mark.parametrize("algorithm", ALL_OWN, ids=["compressor", "mixer", "rule"])
def test_wrap_takes_the_objects_and_has_the_models_and_bytes_of_the_simulator(algorithm: dict[str, Any]) -> None:
    settings = BASE | {"algorithm": algorithm, "optimizer": {"lr": 0.05, "schedule": {"name": "cosine", "rounds": 7}}}
    prepared = prepare_run(settings)

    def train(session: Session) -> tuple[Tensor, int]:
        script = Script(session, prepared, settings)
        script.train(6)
        result = flat_parameters(script.model), script.wrapped.replica.node.driver.bytes_sent[session.world.rank]
        script.average()
        return result

    models, nbytes = zip(*in_sessions(train, prepared.nodes, wire=WIRE), strict=True)
    torch.testing.assert_close((torch.stack(models), max(nbytes)), run(settings)[:2], rtol=0, atol=0, check_dtype=False)


@pytest.mark.parametrize("algorithm", ALL_OWN, ids=["compressor", "mixer", "rule"])
def test_a_run_resumes_exactly(algorithm: dict[str, Any], tmp_path: Path) -> None:
    settings = BASE | CLOCK | {"algorithm": algorithm, "topology": CHANGING, "checkpoint": {"every": 3, "keep": 9}}
    place = Place(tmp_path, **to_plain(settings))
    whole = place.simulate("whole")
    again = stopped(whole, "again")
    place.simulate(again.name, resume=min(path.name for path in (whole / "checkpoints").iterdir()))
    assert metrics(again) == metrics(whole)


@for_each_row(
    ("algorithm", "message"),
    [
        (choco(parts.without_size), "required: the approximation and its size in bits"),
        (choco(parts.dividing_by_zero), "breaks the law “zeros stay zeros”"),
        (choco(parts.without_spread), "“finite numbers stay finite”, for elements that are all 1"),
        (choco(parts.overshooting), r"“the error is smaller than x, or unbiased”: \|C\(x\) - x\|² is 4 "),
        (choco(parts.of_changing_size), "required: the same size for all vectors"),
        (choco(parts.counting), "“a vector has one message in a round”"),
        (choco(parts.RandomDecoding), "“all nodes decode the same vector”"),
        (choco(parts.Ragged), "required: the same shapes and dtypes"),
        (choco(parts.Boasting), "“the stated bound holds”"),
        (choco(parts.Damped), "required: methods encode"),
        (choco({"name": parts.sample, "shar": 1}), "did you mean 'share'"),
        (choco({"name": parts.sample, "share": 0.25, "unbiased": True}), "not contractive"),
        (choco(lambda x: x), "at the top level of a module"),
        ({"name": "dsgd", "mixer": parts.halves}, "required: a class that extends decentral.MessageMixer"),
        ({"name": "dsgd", "mixer": {"name": parts.Undecorated, "scale": 1}}, "write @dataclass"),
        ({"name": "dsgd", "mixer": parts.Untupled}, "Untupled failed: .* takes a tuple of tensors"),
        ({"name": "dsgd", "mixer": parts.Shrinking}, "“equal models stay as they are”"),
        ({"name": "dsgd", "mixer": {"name": parts.Damped, "share": -1}}, "“models come closer”"),
        ({"name": "dsgd", "mixer": parts.Lopsided}, "“the mean of all models stays”"),
        ({"name": "dsgd", "mixer": parts.Clipping}, "“mixing is linear”"),
        ({"name": "dsgd", "mixer": parts.Reading, "overlap": 1}, "“the change follows from what was sent”"),
        ({"name": "dsgd", "mixer": parts.Damped, "compression": "sign"}, "needs error feedback"),
    ],
)
def test_a_wrong_part_is_refused_with_the_law_that_it_breaks(algorithm: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        prepare_run(BASE | {"algorithm": algorithm})
