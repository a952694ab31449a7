"""What release 0.5 has begun goes on with its defaults of `streaming`, and nothing else does."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

import decentral
from decentral.config.earlier_defaults import spell_as_earlier
from decentral.config.loading import validate_sections
from decentral.config.options import method_section
from decentral.errors import ConfigError
from decentral.experiment.launching.speedup import simulate_speedup
from decentral.experiment.launching.sweep import SweepRequest, run_cell
from decentral.experiment.results.earlier_defaults import keep_comparison_defaults, keep_run_defaults
from decentral.experiment.results.run_folder import format_start

RELEASED = Path(__file__).parents[2] / "released" / "85a04de2"
OTHER_VERSION = "ignore:(torch|numpy) .* in the checkpoint"
COMPARISON = """
{nodes: 2, rounds: 2, data: digits, model: linear, diagnostics: [], clock: {gradient_s: 0.01}, topology: complete,
 algorithm: streaming, compare: [{algorithm: {name: streaming, outer_momentum: 0.5}}], baselines: [], sweep: %s}
"""
EARLIER = [("auto", 1), (0.5, 1)]
TODAY = [(None, 12), (0.5, 12)]


def read_options(folder: Path) -> list[tuple[Any, int]]:
    """Return `outer_momentum` and `max_slowdown` of each run in a folder."""
    sections = [json.loads(path.read_text())["algorithm"] for path in sorted(folder.rglob("config.json"))]
    return [(section["outer_momentum"], section["max_slowdown"]) for section in sections]


def remove_key(path: Path, key: str) -> None:
    """Make a file as release 0.5 has written it."""
    document = json.loads(path.read_text())
    del document[key]
    path.write_text(json.dumps(document))


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
@pytest.mark.filterwarnings(OTHER_VERSION)
def test_a_released_run_keeps_its_outer_momentum_through_further_resumes(tmp_path: Path) -> None:
    run, file = Path(shutil.copytree(RELEASED / "run-streams", tmp_path / "run")), str(RELEASED / "streams.yaml")
    with pytest.raises(ConfigError, match='; the checkpoint has "auto"'):
        decentral.simulate(file, resume=run, **{"algorithm.outer_momentum": 0})
    for rounds in 41, 42:
        decentral.simulate(file, resume=run, rounds=rounds)
        assert read_options(run) == [("auto", 12)]


def test_a_new_run_resumes_without_one(tmp_path: Path) -> None:
    run, file = tmp_path / "run", str(RELEASED / "streams.yaml")
    decentral.simulate(file, out=run, rounds=2)
    decentral.simulate(file, resume=run, rounds=3)
    assert read_options(run) == [(None, 12)]


@pytest.mark.parametrize("is_earlier", [True, False])
def test_a_comparison_keeps_the_defaults_that_it_was_begun_with(is_earlier: bool, tmp_path: Path) -> None:
    file, out = tmp_path / "compared.yaml", tmp_path / "out"
    file.write_text(COMPARISON % "{}")
    simulate_speedup(file, ["compare=[]"], out=out)
    for folder in out.glob("00-*"):
        shutil.rmtree(folder)
    if is_earlier:
        remove_key(out / "started.json", "defaults")
    simulate_speedup(file, out=out, continues=True)
    assert read_options(out) == (EARLIER if is_earlier else TODAY)


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
@pytest.mark.parametrize("is_earlier", [True, False])
def test_so_do_the_missing_cells_of_a_sweep(is_earlier: bool, tmp_path: Path) -> None:
    file, out = tmp_path / "swept.yaml", tmp_path / "out"
    file.write_text(COMPARISON % "{seed: [0, 1]}")
    request = SweepRequest(file, ["vectorize=false"], out, continues=True, simulated=True)
    request.create_folder(request.read_cells())
    if is_earlier:
        remove_key(out / "sweep.json", "has_earlier_defaults")
    for index in 0, 1:
        run_cell(request, index)
    assert read_options(out) == 2 * (EARLIER if is_earlier else TODAY)


@pytest.mark.parametrize(
    ("given", "kept"), [({"outer_momentum": None}, ("auto", 1)), ({"max_slowdown": 12}, ("auto", 12))]
)
def test_runs_and_comparisons_agree_on_what_the_user_has_given(
    given: dict[str, Any], kept: tuple[Any, int], tmp_path: Path
) -> None:
    """`max_slowdown: 12` counts as given, and null does not."""
    (tmp_path / "started.json").write_text(format_start(has_earlier_defaults=True))
    experiment = validate_sections(algorithm={"name": "streaming", **given})
    run = keep_run_defaults(experiment, {"algorithm": {"name": "streaming", "outer_momentum": None}})
    for resumed in run, keep_comparison_defaults(experiment, tmp_path):
        options = resumed.algorithm.model_dump()
        assert (options["outer_momentum"], options["max_slowdown"]) == kept


def test_a_digest_describes_earlier_defaults_as_the_release_did() -> None:
    """Otherwise a resumed comparison would repeat its finished runs, or take them for runs with today's defaults."""
    released = (
        "Streaming(name='streaming', groups='cliques', bits=None, fragment=None, outer_momentum=None, window=None, "
        "budget=0.1, schedule=None, keep_optimizer=False)"
    )
    cases: list[dict[str, Any]] = [{"outer_momentum": "auto", "max_slowdown": 1}, {"outer_momentum": "auto"}]
    sections = [method_section("streaming")(name="streaming", **case) for case in [*cases, {"max_slowdown": 1}, {}]]
    texts = [spell_as_earlier(repr(section), section.model_dump()) for section in sections]
    assert texts[0] == released
    assert len(set(texts)) == len(sections)


@pytest.mark.filterwarnings(OTHER_VERSION)
def test_a_released_run_of_qg_dadam_keeps_the_papers_variant(tmp_path: Path) -> None:
    released = RELEASED.parent / "4489214"
    run = Path(shutil.copytree(released / "run-qg-dadam", tmp_path / "run"))
    file = str(released / "qg-dadam.yaml")
    assert decentral.simulate(file, resume=run, rounds=41).settings["algorithm"]["variant"] == "paper"
    assert decentral.simulate(file, out=tmp_path / "new", rounds=1).settings["algorithm"]["variant"] == "sum"
