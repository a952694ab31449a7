"""Experiments whose nodes have their own tables or test samples: scores, training alone, resuming and refusals."""

import json
import re
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import decentral
from decentral.cli.check import check
from decentral.cli.data import show
from decentral.cli.explain import explain
from decentral.cli.speedup import report_comparison
from decentral.config.loading import load_experiment
from decentral.data.encoding import UnitWarning
from decentral.errors import ConfigError, Notice
from decentral.experiment.preparation.sites import load_own_site
from decentral.experiment.tasks.task import build_task
from decentral.runtime.launch.scripts.own_files import collect_own_files
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.data.site_tables import draw_rows, draw_sites, write_rows, write_sites
from tests.docs.shell import type_commands
from tests.experiment.notices import BIASED, COLUMNS, LACKING_CLASS, TARGETS, ignore

pytestmark = ignore(COLUMNS, LACKING_CLASS, TARGETS)

EXPERIMENT = """nodes: 3
rounds: 6
evaluate_every: 3
batch_size: 8
data: site-{node}.csv
model: linear
optimizer: {lr: 0.3}
algorithm: dsgd
topology: star
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    write_sites(tmp_path)
    (tmp_path / "sites.yaml").write_text(EXPERIMENT)
    return tmp_path / "sites.yaml"


def simulate(file: Path, name: str = "run", **settings: Any) -> Any:
    return decentral.simulate(file, out=file.parent / name, **settings)


def test_each_site_scores_the_averaged_model_and_the_method_alone_on_its_own_rows(file: Path) -> None:
    tests = [draw_rows(site, 10 + site)[::-1] for site in range(3)]
    for site, rows in enumerate(tests):
        write_rows(file.parent / f"test-{site}.csv", rows)
    data = {"name": "site-{node}.csv", "test": "test-{node}.csv"}
    run = simulate(file, data=data, test_may_have=["training-samples"])
    last = run.evaluations[-1]
    right = [sum(run.predict(rows) == [row["label"] for row in rows]) for rows in tests]
    assert [site.together.accuracy * site.test_samples for site in last.sites] == pytest.approx(right)
    assert last.accuracy == pytest.approx(sum(right) / 33)
    assert all(site.alone for site in last.sites)
    assert not any(site.alone for site in run.evaluations[-2].sites)


@pytest.mark.long
def test_the_report_has_the_table_of_sites(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = simulate(file)
    last = run.evaluations[-1].sites[2]
    report_comparison(run.folder, json=False)
    alone, together = (100 * scores.accuracy for scores in (last.alone, last.together))
    row = f"2 site-2.csv 16 4 {alone:.1f}% {together:.1f}% ({together - alone:+.1f})"
    assert row in " ".join(capsys.readouterr().out.split())
    assert "2 site-2.csv" in (run.folder / "report.html").read_text()
    report_comparison(run.folder, json=True)
    assert json.loads(capsys.readouterr().out)["methods"][0]["per_seed"][0]["sites"][2] == last.model_dump()


def test_the_error_that_a_supervisor_passes_on_quotes_no_value(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rows = draw_rows(1, 30)
    write_rows(file.parent / "site-1.csv", [rows[0] | {"age": "secret"}, *rows[1:]])
    experiment = load_experiment(file).experiment

    def work(world: World) -> None:
        with pytest.raises(ConfigError, match=r"^node 1 cannot use its site-1.csv; it prints the reason"):
            load_own_site(experiment, world)

    on_ranks(3, work, survive=True)
    assert "secret" in capsys.readouterr().err


def test_all_sites_stop_if_one_tests_on_its_training_rows(file: Path) -> None:
    for site in range(3):
        write_rows(file.parent / f"test-{site}.csv", draw_rows(1 if site == 1 else 5, 12))
    experiment = load_experiment(file, ['data={name: "site-{node}.csv", test: "test-{node}.csv"}']).experiment

    def work(world: World) -> None:
        with pytest.raises(ConfigError, match=r"^at node 1, the test samples .* are training samples too"):
            load_own_site(experiment, world)

    on_ranks(3, work)


def test_a_column_splits_one_table(file: Path) -> None:
    rows = [
        row | {"site": name, "n": n}
        for name, rows in zip("cab", draw_sites(), strict=True)
        for n, row in enumerate(rows)
    ]
    write_rows(file.parent / "all.csv", rows)
    run = simulate(file, data="all.csv", partition={"name": "natural", "column": "site"}, baselines=[])
    found = [(site.name, site.samples, site.test_samples, site.alone) for site in run.evaluations[-1].sites]
    assert found == [("a", 24, 6, None), ("b", 16, 4, None), ("c", 48, 12, None)]
    assert [column.name for column in run.encoding.inputs] == ["age", "town", "dose"]
    fewer = load_experiment(file, ["data=all.csv", "partition={name: natural, column: site}", "nodes=2"]).experiment
    assert [site.name for site in build_task(fewer, 1).data.sites] == ["a, b", "c"]


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("data={name: site-0.csv, local: true}", "start one rank at each site"),
        ("data={name: site-{node}.csv}", "without quotes"),
        ("data={name: site-0.csv, test: '{node}.csv'}", "put it into name too"),
        ("data=./site-{node}", "name of a folder"),
        ("nodes=4", "site-3.csv: no such file"),
        ("partition=iid", "remove partition"),
        ("unlabeled=5", "remove unlabeled"),
        ("algorithm=async-sgd", "cannot leave its node"),
    ],
)
@ignore(BIASED)
def test_refusals(file: Path, setting: str, message: str) -> None:
    from decentral.experiment.preparation.prepared_run import prepare_main_method

    with pytest.raises(ConfigError, match=message):
        prepare_main_method(load_experiment(file, [setting]).experiment)


@pytest.mark.long
@pytest.mark.parametrize("data", ["site-{node}.csv", "{name: site-2.csv, local: true}"])
def test_a_site_checks_with_its_own_file_and_packs_it_nowhere(file: Path, data: str) -> None:
    for other in (0, 1):
        (file.parent / f"site-{other}.csv").unlink()
    for command in (check, explain, show):
        with pytest.warns(Notice, match="site-2.csv is used in place of 2 of 3 sites"):
            command(file, [f"data={data}"])
    assert not collect_own_files(load_experiment(file, [f"data={data}"]).experiment).archive


@pytest.mark.long
@pytest.mark.processes
def test_processes_resume_with_the_bits_of_a_simulation_unless_a_row_has_changed(file: Path) -> None:
    simulated, folder = simulate(file), file.parent
    simulate(file, "real", rounds=3, checkpoint={"every": 3})
    done = type_commands("decentral train sites.yaml --resume real", folder)
    assert done.returncode == 0, done.stdout
    for name in (f"models/node-{node}.safetensors" for node in range(3)):
        torch.testing.assert_close(
            load_file(folder / "real" / name), load_file(simulated.folder / name), rtol=0, atol=0
        )
    last = json.loads((folder / "real" / "metrics.jsonl").read_text().splitlines()[-1])
    for found, site in zip(last["sites"], simulated.evaluations[-1].sites, strict=True):
        assert found["alone"] == site.alone.model_dump()
        assert found["together"] == pytest.approx(site.together.model_dump())
    write_rows(folder / "site-2.csv", draw_rows(2, 20)[::-1])
    done = type_commands("decentral simulate sites.yaml --resume real", folder)
    assert (done.returncode, "the samples differ from those" in done.stdout) == (2, True)


def write_weights(folder: Path, label: str) -> None:
    """Write three sites of which the first has kilograms, and the others grams; some weights are missing."""
    rng = np.random.default_rng(0)
    for site, unit in enumerate((1e-3, 1.0, 1.0)):
        for name, count in (("site", 60), ("test", 30)):
            rows = [
                {"weight": grams * unit, "label": grams * unit * 2 if label == "numbers" else str(grams < 3200)}
                for grams in rng.normal(3200, 600, count)
            ]
            rows[0]["weight"] = ""
            write_rows(folder / f"{name}-{site}.csv", rows)


@pytest.mark.parametrize("label", ["classes", "numbers"])
@pytest.mark.long_except("numbers")
def test_a_site_with_another_unit_is_named_and_trains_alone_on_its_own_scale(
    file: Path, label: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Scaled by the sums of all sites, its weights would be nearly constant, and its data look useless even alone."""
    write_weights(file.parent, label)
    warnings.simplefilter("always", UnitWarning)
    run = simulate(file, data={"name": "site-{node}.csv", "test": "test-{node}.csv", "missing": "fill"})
    assert re.search(r"column 'weight' has mean 3\.\d+ .* at node 0, but 3,\d+ ", capsys.readouterr().err)
    own_data = {"name": "site-0.csv", "test": "test-0.csv", "missing": "fill"}
    lone = simulate(file, "lone", data=own_data, algorithm="alone", nodes=1)
    assert run.evaluations[-1].sites[0].alone.test_loss == pytest.approx(lone.evaluations[-1].test_loss, rel=1e-2)


def test_check_names_a_site_with_another_unit(file: Path) -> None:
    write_weights(file.parent, "classes")
    with pytest.warns(UnitWarning, match="column 'weight' .* at node 0"):
        check(file, ["data={name: 'site-{node}.csv', missing: fill}"])
