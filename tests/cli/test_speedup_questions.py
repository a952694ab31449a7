"""`decentral speedup` for the merged model, within a budget, beside the limit, with a search, and resumed."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from decentral import load
from decentral.experiment.comparison import compare
from decentral.experiment.report import throughput_section
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.results.reading import read_comparison, read_evaluations
from decentral.experiment.results.tuning import HOPELESS
from decentral.topology.drawing.picture import Picture
from tests.cli.conftest import Command
from tests.cli.paced_jobs import TRAIN, Jobs, jobs  # noqa: F401  a fixture
from tests.experiment.report.sketches import repeat_seeds
from tests.support.ports import find_port

BUDGET = """\
nodes: 4
rounds: 40
budget_s: 0.4
evaluate_every_s: 0.1
diagnostics: []
data: digits
model: linear
optimizer: {lr: 0.3, schedule: linear}
algorithm: {name: streaming, outer_momentum: auto}
topology: auto
baselines:
  - {label: local, algorithm: {name: fedavg, every: 8}}
clock: {latency_s: 0, rate_bit_s: null, rates: [100mbit, 100mbit, 100mbit, 780kbit]}
"""
AVERAGE_S = 1.5 * 650 * 32 / 780e3  # a ring, over the slow line
MERGE_S = AVERAGE_S * 9 / 32  # of bits; this small model has a large summary
PLAIN_GOSSIP = ("-s", "algorithm=dsgd", "-s", "topology=ring")


@pytest.fixture
def speedup(decentral: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Command:
    """`decentral speedup` on simulated nodes, whose report draws neither throughputs nor staleness."""
    for figure in ("draw_throughputs", "draw_staleness"):
        monkeypatch.setattr(throughput_section, figure, lambda *_: Picture())
    (tmp_path / "budget.yaml").write_text(BUDGET)
    return lambda *options: decentral("speedup", "budget.yaml", "--simulated", *options)


def by_name(document: Any) -> dict[str, Any]:
    return {method["name"]: method for method in document["methods"]}


@pytest.mark.usefixtures("blank_curves")
def test_a_method_that_blocks_takes_the_rounds_that_fit_and_is_charged_a_merge(
    speedup: Command, tmp_path: Path
) -> None:
    ours, local = (each["per_seed"][0] for each in speedup("--out", "a", "--json").json["methods"])
    last = read_evaluations(tmp_path / "a" / local["folder"] / "metrics.jsonl")[-1]
    assert last.round in (27, 28)
    assert last.seconds == pytest.approx(0.01 * last.round + 3 * AVERAGE_S)
    assert local["seconds_with_merge"] == pytest.approx(last.seconds + MERGE_S, abs=0.003)
    assert ours["seconds_with_merge"] == ours["seconds"] == pytest.approx(0.4 + MERGE_S, abs=0.003)


@pytest.mark.usefixtures("blank_curves")
def test_slow_first_steps_do_not_shorten_a_run(speedup: Command) -> None:
    """Pilot runs within the warm-up of `schedule: auto` would give the run too little of its budget."""
    auto = ("-s", "algorithm={name: streaming, schedule: auto}", "-s", "topology=complete", "-s", "baselines=[]")
    slow = ("-s", "clock.rates=[100kbit, 100kbit, 100kbit, 100kbit]", "-s", "rounds=100", "-s", "budget_s=1")
    (ours,) = speedup(*auto, *slow, "-s", "evaluate_every_s=1", "--json").json["methods"]
    assert ours["per_seed"][0]["seconds"] == pytest.approx(1, rel=0.1)


@pytest.mark.usefixtures("blank_curves")
def test_a_token_with_local_steps_spends_its_budget(speedup: Command) -> None:
    """Its `every` counts the steps of a visit, and not the rounds between two messages."""
    token = ("-s", "algorithm={name: sa-srrw, decay: 0, every: 4}", "-s", "topology=ring", "-s", "baselines=[]")
    (ours,) = speedup(*token, "-s", "clock.rates=100mbit", "--json").json["methods"]
    assert ours["per_seed"][0]["seconds"] == pytest.approx(0.4, abs=0.045)


@pytest.mark.usefixtures("blank_curves")
def test_a_method_with_fewer_seeds_is_shown_but_not_named_in_the_verdict(speedup: Command, tmp_path: Path) -> None:
    slower = ("-s", "optimizer.lr=0.01", "-s", "seeds=[3, 4]", "-s", "budget_s=0.1", "-s", "limit=true")
    entry = "compare=[{label: lucky, optimizer: {lr: 0.3}, first_seeds: 1}]"
    out = " ".join(speedup(*slower, "-s", entry, "--out", "a").out.split())
    methods = {method.name: method for method in read_comparison(tmp_path / "a" / "comparison.json").methods}
    assert [[run.seed for run in method.per_seed] for method in methods.values()] == [[3, 4], [3], [3, 4]]
    assert methods["lucky"].efficiency > methods["streaming auto"].efficiency
    assert "Only 1 of them ran for lucky." in out
    assert "No difference shown in time to the same loss. That needs 6 seeds of each; found 2." in out
    comparison = read_comparison(tmp_path / "a" / "comparison.json")
    repeated = repeat_seeds(comparison)
    repeated.methods[1] = comparison.methods[1]
    answer = build_verdict(repeated).answer
    assert "streaming auto is " in answer
    assert "lucky" not in answer


WITHOUT_PAPER = ("-s", "algorithm={name: qg-dsgdm, compression: sign}", "-s", "topology=ring", "-s", "optimizer=sgd")


@pytest.mark.usefixtures("blank_curves")
def test_notes_on_a_method_are_in_the_report_and_not_in_the_log(speedup: Command) -> None:
    result = speedup(*WITHOUT_PAPER, "-s", "baselines=[]", "-s", "budget_s=0.05", "--json")
    ((note,),) = (method["notes"] for method in result.json["methods"])
    assert note.startswith("no paper describes")
    assert "no paper describes" in Path(result.json["report"]).read_text()
    assert "no paper describes" not in result.err


@pytest.mark.long
@pytest.mark.usefixtures("blank_curves")
def test_the_report_of_a_sweep_has_the_notes_on_its_methods(decentral: Command, tmp_path: Path) -> None:
    """After an experiment without an optimizer, this process and the cells' differ on whether `sgd` is a default."""
    load({"nodes": 2, "rounds": 1, "data": "digits", "model": "linear", "algorithm": "dsgd", "topology": "ring"})
    (tmp_path / "swept.yaml").write_text(BUDGET + "sweep: {batch_size: [8, 16]}\n")
    options = ("--simulated", *WITHOUT_PAPER, "-s", "baselines=[]", "-s", "budget_s=0.05", "--out", "swept")
    assert decentral("sweep", "swept.yaml", *options).code == 0
    assert "no paper describes" in (tmp_path / "swept" / "report.html").read_text()


@pytest.mark.usefixtures("blank_curves")
def test_on_a_free_network_all_reduce_has_the_efficiency_1(speedup: Command) -> None:
    free = ("-s", "clock.rates=null", "-s", "algorithm=allreduce", "-s", "baselines=[]", "-s", "limit=true")
    result = speedup(*free, "-s", "budget_s=0.1", "-s", "evaluate_every_s=0.05", "--json")
    assert result.json["methods"][0]["over_limit"]["median"] == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize("model", ["merged", "every-node"])
@pytest.mark.long_except("merged")
@pytest.mark.usefixtures("blank_curves")
def test_both_times_to_the_target_are_given_and_one_leads(speedup: Command, model: str) -> None:
    slow = (
        "-s",
        "algorithm={name: dsgd, every: 40}",
        "-s",
        "topology=ring",
        "-s",
        "partition={name: dirichlet, alpha: 0.3}",
    )
    slow += ("-s", "baselines=[]")
    found = speedup(*slow, "-s", "target=0.6", "-s", f"target_model={model}", "--json").json["methods"][0]
    assert found["seconds_to_every_node"] is None or found["seconds_to_merged"] < found["seconds_to_every_node"]
    # These models are far apart, so their merge takes 16 bits.
    assert found["seconds_to_merged"] == pytest.approx(0.01 * found["rounds_to_merged"] + AVERAGE_S / 2, abs=0.003)
    assert found["seconds_to_target"] == found[f"seconds_to_{model.replace('-', '_')}"]


@pytest.mark.usefixtures("blank_curves")
def test_without_the_slow_node_all_rounds_fit(speedup: Command, tmp_path: Path) -> None:
    fewer = "baselines=[{algorithm: allreduce, nodes: 3}]"
    document = speedup(*PLAIN_GOSSIP, "-s", fewer, "-s", "evaluate_every_s=0.4", "--out", "a", "--json").json
    run = by_name(document)["allreduce on 3 nodes"]["per_seed"][0]
    last = read_evaluations(tmp_path / "a" / run["folder"] / "metrics.jsonl")[-1]
    assert (len(last.bytes_sent), last.round) == (3, 39)


def test_real_processes_leave_no_node_out(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "fewer.yaml").write_text(BUDGET.replace("label: local", "label: local, nodes: 3").partition("clock")[0])
    result = decentral("speedup", "fewer.yaml")
    assert result.code == 2
    assert "found `nodes: 3` in local, but real processes train on all nodes or on one" in result.line


@pytest.mark.usefixtures("blank_curves")
def test_a_search_is_resumed_and_only_what_has_changed_runs_again(
    speedup: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tune = ("--tune", "-s", "tune={trials: 3, seed: 5, only: {streaming auto: [lr]}}", "-s", "budget_s=0.03")
    first = speedup(*tune, "--out", "a", "--json").json
    ours, local = (each["tuning"] for each in first["methods"])
    assert all(not each["options"] for each in ours["candidates"])
    assert len({(each["lr"], each["options"]["every"]) for each in local["candidates"]}) == 3
    assert "Trial 3" in (tmp_path / "a/report.html").read_text()
    ran, simulate = set(), compare.simulate

    def count(prepared: Any, *arguments: Any, **options: Any) -> Any:
        ran.add((prepared.label, prepared.task.seed))
        return simulate(prepared, *arguments, **options)

    monkeypatch.setattr(compare, "simulate", count)
    assert speedup(*tune, "--resume", "a", "--json").json == first
    assert not ran
    (tmp_path / "a/01-local/seed-0/result.json").write_text('{"cut')
    assert speedup(*tune, "--out", "a", "--continue", "--json").json == first
    assert ran == {("local", 0)}
    speedup(*tune, "--resume", "a", "-s", "algorithm={name: streaming, bits: 4}", "-s", "tune.only={}")
    assert ran == {("local", 0), ("streaming auto bits=4", 5), ("streaming auto bits=4", 0)}


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ("-s tune={}", "found neither lr nor trials"),
        ("--tune -s tune={trials:~4,~only:~{locl:~[lr]}}", "found no method 'locl'; did you mean 'local'?"),
        ("--tune -s tune={trials:~4,~only:~{local:~[bits]}}", "found bits; required for local: some of lr, every"),
        ("-s baselines=[{algorithm:~allreduce,~nodes:~5}]", "found 5; required: at most the 4 nodes"),
        ("-s duration_s=1", "found budget_s too"),
        ("-s clock=null", "found no `clock:`"),
        ("--resume nowhere", "nowhere is not a run folder"),
        ("--continue", "--continue without --out"),
    ],
)
def test_mistakes_take_one_line(speedup: Command, options: str, told: str) -> None:
    result = speedup(*(word.replace("~", " ") for word in options.split()))
    assert result.code == 2
    assert told in result.line


@pytest.mark.usefixtures("blank_curves")
def test_the_verdict_names_the_score_that_it_gives(speedup: Command) -> None:
    done = speedup(*PLAIN_GOSSIP, "-s", "metric=loss", "-s", "baselines=[]", "--out", "a", "--json")
    assert "  test loss " in done.err
    (method,) = done.json["methods"]
    name, value = re.findall(r" has (\w+) ([\d.]+) after ", done.json["verdict"])[0]
    assert (name, float(value)) == ("loss", pytest.approx(method["per_seed"][0]["final_metric"], rel=1e-3))


SLOW_READER = """
import os, time
from decentral.cli.main import run
from decentral.experiment.comparison.finished_runs import FinishedRuns

find = FinishedRuns.find_or_run
FinishedRuns.find_or_run = lambda *given: time.sleep(6 * int(os.environ["RANK"])) or find(*given)
run()
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("blank_curves")
def test_the_first_rank_keeps_its_store_for_a_slow_one(decentral: Command, tmp_path: Path) -> None:
    """With all runs finished, nothing else makes rank 0 wait until the others have read its results."""
    (tmp_path / "e.yaml").write_text(
        "{nodes: 2, rounds: 2, data: digits, model: linear, algorithm: dsgd, topology: ring, baselines: []}"
    )
    options = "speedup", "e.yaml", "--continue", "--out", "a"
    assert decentral(*options, "--json").json["methods"]
    job = {**os.environ, "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": find_port()}
    command = sys.executable, "-c", SLOW_READER, *options
    ranks = [subprocess.Popen(command, cwd=tmp_path, env=job | {"RANK": rank}) for rank in "01"]
    assert [rank.wait() for rank in ranks] == [0, 0]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("blank_curves")
def test_real_processes_search_end_a_hopeless_trial_and_resume(decentral: Command, tmp_path: Path) -> None:
    """A higher loss counts as better here, so that the search tries a rate that is too low."""
    text = "metric: {name: loss, better: higher, target: 9}\n" + BUDGET.partition("algorithm")[0].replace(
        "budget_s: 0.4\nevaluate_every_s: 0.1", "evaluate_every: 2"
    )
    (tmp_path / "real.yaml").write_text(
        text + "algorithm: allreduce\ntopology: ring\nbaselines: []\nleast_gradient_s: 0.01"
    )
    options = (
        "speedup",
        "real.yaml",
        "--tune",
        "-s",
        "tune={trials: 3, seed: 5}",
        "-s",
        "optimizer.lr=0.001",
        "--json",
    )
    first = decentral(*options, "--out", "a").json
    assert any(HOPELESS in (each["failure"] or "") for each in first["methods"][0]["tuning"]["candidates"])
    assert decentral(*options, "--resume", "a").json == first


@pytest.mark.long
@pytest.mark.processes
def test_two_sites_prints_a_bar_two_tables_and_a_short_verdict(tmp_path: Path) -> None:
    """This is `make run`, with shorter runs. Resumed, its bar counts only the run that is missing."""
    command = [
        sys.executable,
        "-m",
        "decentral",
        "speedup",
        "two_sites",
        "-s",
        "budget_s=1",
        "-s",
        "seeds=[0, 1]",
        "--out",
        "a",
        "--continue",
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert re.findall(r"run (\d+) of 9", done.stderr) == [*map(str, range(1, 10))]
    assert done.stderr.count("two_sites.csv") == 1
    assert "are repeated" not in done.stderr, "the command keeps what its ranks have simulated"
    assert "no paper" not in done.stderr
    assert done.stdout.count("\nMethod") == 2
    *verdict, report = done.stdout.rpartition("\n\n")[2].splitlines()
    assert len(verdict) <= 4
    assert verdict[0].startswith("No difference shown in time to the same loss.")
    assert report == "report: a/report.html"
    comparison = read_comparison(tmp_path / "a" / "comparison.json")
    bridge_s = 32 * comparison.parameters / comparison.links.rate_bit_s[0]
    assert 30 <= bridge_s / 0.08 <= 100
    assert (comparison.clock, comparison.seeds) == ("virtual", [0, 1])
    gossip = comparison.methods[1]
    (real,) = gossip.real_runs
    assert real.final_test_loss == pytest.approx(gossip.per_seed[0].final_test_loss, rel=1e-3)
    (tmp_path / "a" / real.folder / "result.json").unlink()
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert re.findall(r"run \d of \d", done.stderr) == ["run 1 of 1"]
