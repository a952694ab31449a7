"""`decentral compare`: which runs it makes, what it concludes from them, and what it says of mistakes."""

import json
import logging
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from decentral.errors import ConfigError
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.report.tables import build_rows
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.script_comparison import running
from decentral.experiment.script_comparison.comparing import Plan, ScriptComparer, build_notes
from decentral.experiment.script_comparison.rank_logs import RunLogs, find_arrival
from decentral.experiment.script_comparison.results import add_ratios, build_comparison
from decentral.experiment.script_comparison.running import run_command
from decentral.experiment.script_comparison.target import Target
from decentral.experiment.script_comparison.variants import Variant, parse_variant
from decentral.integrations.loop.measurement.printed_values import watch_stream
from tests.cli.conftest import Command, decentral  # noqa: F401

STAND_IN = [sys.executable, "-S", str(Path(__file__).with_name("stand_in.py"))]
WAITS_FOR_A_FILE = "import os, sys, time\nwhile not os.path.exists(sys.argv[1]): time.sleep(0.005)"


@pytest.fixture(autouse=True)
def _frequent_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Notice the end of a run soon: the stand-in takes far less than the time between two looks."""
    monkeypatch.setattr(running, "LOOK_S", 0.005)


def compare(folder: Path, **options: Any) -> tuple[Any, list[str]]:
    """Run the stand-in, and return the document and the order of the runs."""
    lines: list[str] = []
    comparer = ScriptComparer(Plan(**{"command": STAND_IN} | options), folder, lines.append)
    comparer.run()
    return comparer.write(), [line.partition(":")[0].partition(" failed")[0] for line in lines]


@pytest.mark.processes
@pytest.mark.unforked
def test_a_gossip_script_is_compared_with_ddp_in_turns(tmp_path: Path) -> None:
    found, order = compare(tmp_path)
    assert order[:6] == ["script 0", "ddp 0", "ddp 1", "script 1", "script 2", "ddp 2"]
    assert len(order) == 12
    assert found.baseline == "ddp"
    assert (found.ratios["script"].median, found.ratios["script"].finding) == (2, "faster")
    assert build_verdict(build_comparison(found)).answer == ("Per step, script is 2.00x as fast as ddp (95% CI 2.00).")
    assert json.loads((tmp_path / "script-comparison.json").read_text()) == found.model_dump(mode="json")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_a_target_counts_the_seconds_until_it_is_reached(tmp_path: Path) -> None:
    variants = [parse_variant(text) for text in ("script", "ddp", "late={algorithm: dsgd, lr: 0.1}")]
    found, _ = compare(tmp_path, variants=variants, target=Target.parse("accuracy=0.45"))
    assert [variant.runs[0].arrived_s for variant in found.variants] == [0.5, 1.0, None]
    assert (found.ratios["script"].finding, found.ratios["late"].finding) == ("faster", "slower")
    assert (
        "late is slower than ddp (0 of 6 repetitions got there, against 6)"
        in build_verdict(build_comparison(found)).answer
    )


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_each_variant_gets_the_rate_at_which_it_arrives_first(tmp_path: Path) -> None:
    target = Target.parse("accuracy=0.9")
    found, order = compare(tmp_path, target=target, rates=["0.5", "3", "2"], repetitions=1)
    assert order == [
        f"{name} {run}".strip() for name in ("script", "ddp") for run in ("lr=0.5", "lr=3", "lr=2", "")
    ] + [
        "script 0",
        "ddp 0",
    ]
    assert [variant.variables["DECENTRAL_LR"] for variant in found.variants] == ["3", "3"]
    assert [trial.arrived_s for trial in found.variants[0].trials] == [None, 0.3, 0.5]


@pytest.mark.processes
@pytest.mark.unforked
def test_a_search_moves_the_rate_and_the_options_of_a_named_method(tmp_path: Path) -> None:
    variants = [parse_variant(text) for text in ("script", "rare={algorithm: {name: dsgd, every: 4}, lr: 2}")]
    found, _ = compare(tmp_path, variants=variants, target=Target.parse("accuracy=0.9"), trials=3, repetitions=1)
    script, rare = found.variants
    assert [(trial.lr, trial.arrived_s) for trial in script.trials] == [("x1", 0.9), ("x1.5", 0.6), ("x2.25", 0.4)]
    assert [(trial.lr, trial.options["every"]) for trial in rare.trials] == [("2", 4), ("3", 4), ("3", 6)]
    assert rare.variables == {"DECENTRAL_ALGORITHM": '{"every": 6, "name": "dsgd"}', "DECENTRAL_LR": "3"}
    assert [row.rate for row in build_rows(build_comparison(found))] == [
        "lr 3, every 6",
        "lr x2.25, the highest tried",
    ]


@pytest.mark.processes
@pytest.mark.unforked
def test_a_variant_that_fails_is_reported_and_the_others_go_on(tmp_path: Path) -> None:
    variants = [parse_variant(text) for text in ("none", "ddp", "dsgd")]
    found, order = compare(tmp_path, variants=variants, repetitions=2)
    assert order == ["none 0", "ddp 0", "dsgd 0", "ddp 1", "dsgd 1"]
    assert found.variants[0].error == "ValueError: no data for none (exit code 1)"
    assert [len(variant.runs) for variant in found.variants] == [0, 2, 2]


@pytest.mark.parametrize(
    ("target", "told"),
    [
        (
            Target.parse("loss=0.1"),
            "it reported accuracy in 1000 steps, not loss; call decentral.log_metrics(loss=...)",
        ),
        (Target.parse("loss=0.1", "loss: (.*)"), "no line of its output matches 'loss: (.*)' in 1000 steps"),
    ],
    ids=["reported", "printed"],
)
@pytest.mark.processes
@pytest.mark.unforked
def test_a_value_that_never_comes_is_told(target: Target, told: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=re.escape(told)):
        compare(tmp_path, target=target)


@pytest.mark.processes
@pytest.mark.unforked
def test_the_output_is_searched_for_a_pattern(tmp_path: Path) -> None:
    target = Target.parse("acc=0.9", "acc: ([0-9.]+)")
    outcome = run_command(STAND_IN, {"DECENTRAL_MEASUREMENT": measure(tmp_path)}, tmp_path, target)
    assert [value for _, value in outcome.printed] == [1.0]
    assert outcome.error is None


@pytest.mark.processes
@pytest.mark.unforked
def test_a_command_that_does_not_train_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running, "HINT_S", 0.0)
    lines: list[str] = []
    told = tmp_path / "told"

    def log(line: str) -> None:
        lines.append(line)
        told.touch()

    run_command([sys.executable, "-c", WAITS_FOR_A_FILE, str(told)], {}, tmp_path, None, log)
    (line,) = lines
    assert line.startswith("decentral.wrap was not called within 0 s, and no DDP has run, so nothing is measured yet")


def measure(folder: Path) -> str:
    return json.dumps({"folder": str(folder), "steps": None})


def test_seconds_of_printed_values_leave_out_evaluations() -> None:
    events = [{"event": "start", "time": 100.0}, {"event": "pause", "began": 110.0, "ended": 140.0}]
    target = Target.parse("acc=0.9", "acc: ([0-9.]+)")
    printed = [(105.0, 0.1), (130.0, 0.2), (142.0, 0.95)]
    assert RunLogs({0: events}).list_values(target, printed) == [[(5.0, 0.1), (10.0, 0.2), (12.0, 0.95)]]


def print_events(*values: tuple[int, float]) -> list[dict[str, object]]:
    """Return the events of a rank that has printed these values after these steps, of one second each."""
    prints = [{"event": "print", "time": float(step), "step": step, "value": value} for step, value in values]
    return [{"event": "start", "time": 0.0}, *prints]


def test_the_last_rank_that_prints_decides() -> None:
    """Reading the lines of all ranks as those of one would time a run by its best rank."""
    target, mixed = Target.parse("loss=0.3", "loss: (.*)"), [(1.0, 0.1)]
    fast, slow, never = print_events((1, 0.1)), print_events((1, 0.9), (5, 0.2)), print_events((1, 0.9))
    for_all = print_events((1, 0.1), (1, 0.9), (2, 0.1), (2, float("nan")), (3, 0.2), (3, 0.1))
    for ranks, arrival in [([fast, slow], 5.0), ([fast, never], None), ([fast, []], 1.0), ([for_all, []], 3.0)]:
        assert find_arrival(RunLogs(dict(enumerate(ranks))).list_values(target, mixed), target) == arrival


def test_a_rank_finds_what_it_prints_and_logs(tmp_path: Path) -> None:
    values: list[float] = []
    with (tmp_path / "output").open("w") as stream:
        handler = logging.StreamHandler(stream)
        watch_stream(stream, re.compile("acc: ([0-9.]+)"), values.append)
        print("acc:", 0.5, file=stream)
        handler.emit(logging.makeLogRecord({"msg": "acc: 0.75."}))
        stream.write("acc: 0.8\racc: 0.9")
        stream.write("5\n")
    assert values == [0.5, 0.75, 0.8, 0.95]
    assert (tmp_path / "output").read_text() == "acc: 0.5\nacc: 0.75.\nacc: 0.8\nacc: 0.95\n"


PRINTING_SCRIPT = """
import torch, decentral
decentral.init()
model = torch.nn.Linear(1, 1)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.01))
for step in range(20):
    model(torch.ones(4, 1)).sum().backward()
    optimizer.step()
    print("acc:", 0.95 if decentral.rank() == 0 else 0.5)
"""


@pytest.mark.long
@pytest.mark.processes
def test_a_printed_value_that_one_rank_never_reaches_is_not_reached(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PRINTING_SCRIPT)
    command = ["torchrun", "--standalone", "--nproc-per-node", "2", str(tmp_path / "train.py")]
    target, variants = Target.parse("acc=0.9", "acc: ([0-9.]+)"), [parse_variant("script")]
    found, _ = compare(tmp_path / "run", command=command, target=target, variants=variants, repetitions=1)
    (run,) = found.variants[0].runs
    assert (run.arrived_s, run.last_value) == (None, 0.5)


def test_the_last_rank_decides_when_the_target_is_reached() -> None:
    target = Target.parse("loss<=0.3")
    assert find_arrival([[(1.0, 0.5), (2.0, 0.3)], [(1.0, 0.2), (2.0, 0.4)]], target) == 2
    assert find_arrival([[(1.0, 0.5)], [(1.0, 0.2)]], target) is None
    assert find_arrival([], target) is None


@pytest.mark.parametrize(
    ("text", "is_least"),
    [("accuracy=0.9", True), ("val loss = 0.9", False), ("error>=0.9", True), ("accuracy<0.9", False)],
)
def test_losses_are_to_fall_and_scores_to_rise(text: str, is_least: bool) -> None:
    target = Target.parse(text)
    assert (target.value, target.is_least) == (0.9, is_least)
    assert not target.is_met(float("nan"))


def test_no_direction_is_guessed_from_a_part_of_a_name() -> None:
    """`answer_accuracy` has "wer" in it. If lower counted as better, a score of 0.2 would reach 0.9 at once."""
    for name in ("answer_accuracy", "cancer_auc", "power", "confidence", "cross_entropy", "kl", "loss_scale", "val"):
        with pytest.raises(ConfigError, match=f"found no direction for {name}"):
            Target.parse(f"{name}=0.9")
        assert not Target.parse(f"{name}>=0.9").is_met(0.2)
        assert Target.parse(f"{name}<=0.9").is_met(0.2)


@pytest.mark.parametrize(
    ("text", "variant"),
    [
        ("script", Variant("script", {})),
        ("as it is=script", Variant("as it is", {})),
        ("ddp", Variant("ddp", {"DECENTRAL_ALGORITHM": "ddp"})),
        ("rare={name: dsgd, every: 4}", Variant("rare", {"DECENTRAL_ALGORITHM": '{"name": "dsgd", "every": 4}'})),
        (
            "wide={topology: complete, lr: x2}",
            Variant("wide", {"DECENTRAL_TOPOLOGY": "complete", "DECENTRAL_LR": "x2"}),
        ),
    ],
)
def test_variants(text: str, variant: Variant) -> None:
    assert parse_variant(text) == variant


@pytest.mark.processes
@pytest.mark.unforked
def test_runs_that_lacked_processor_time_name_no_winner(tmp_path: Path) -> None:
    """Older records have the load in place of the wait."""
    found, _ = compare(tmp_path, repetitions=1)

    def judge(cores: int = 64, **changes: float | None) -> tuple[str, str]:
        record = found.model_copy(update={"cores": cores}, deep=True)
        for variant in record.variants:
            variant.runs = [variant.runs[0].model_copy(update={"repetition": index}) for index in range(6)]
        record.variants[1].runs[3] = record.variants[1].runs[3].model_copy(update=changes)
        return add_ratios(record).ratios["script"].finding, build_verdict(build_comparison(record)).sentences[-1]

    assert judge(cpu_wait=0.05)[0] == "faster"
    starved = "no difference shown", "A run waited 50% of its time for a CPU; give each rank two idle cores."
    assert judge(cpu_wait=0.5) == judge(2, cpu_wait=None, other_cores=2.0) == judge(1, cpu_wait=None) == starved
    found.variants[0].momentum = 0.9
    found.variants[1].momentum = 0.0
    assert "Only one side has momentum." in build_verdict(build_comparison(found)).format_lines()[-1]
    for variant in found.variants:
        variant.runs = [variant.runs[0].model_copy(update={"step_s": seconds}) for seconds in (1, 2)]
    (scatter, _) = build_notes(found.variants, found.variants[1], has_target=False)
    assert "Repetitions of script vary by 67%, while the variants differ by 0%" in scatter


WRONG = {
    ("--variant", "dsdg"): "--variant dsdg: algorithm.name: unknown name 'dsdg'; did you mean 'dsgd'?",
    ("--variant", "a={algoritm: ddp}"): "--variant a={algoritm: ddp}: algoritm: unknown key; did you mean 'algorithm'?",
    ("--variant", "ddp", "--variant", "ddp"): "--variant: found 'ddp' twice",
    ("--until", "accuracy"): "--until accuracy: required: a name and a number, such as accuracy=0.9",
    ("--until", "answer_accuracy=0.9"): "--until answer_accuracy=0.9: found no direction for answer_accuracy; write "
    "'answer_accuracy>=0.9' if higher",
    ("--until", "a>=1", "--pattern", "a: .*"): "--pattern a: .*: found 0 groups; required: one, around the number",
    ("--until", "a>=1", "--lr", "0.1,high"): "--lr: found high; required: a learning rate",
    ("--lr", "0.1"): "--lr without --until",
    ("--trials", "4"): "--trials without --until",
    ("--until", "a>=1", "--lr", "0.1", "--trials", "4"): "--lr cannot be combined with --trials",
    (): "no-such-program cannot be started: No such file or directory",
}


@pytest.mark.parametrize(("options", "told"), WRONG.items(), ids=map(" ".join, WRONG))
def test_mistakes_take_one_line(options: tuple[str, ...], told: str, decentral: Command) -> None:  # noqa: F811
    result = decentral("compare", *options, "--", "no-such-program")
    assert result.code == 2
    assert result.line.startswith(told)


@pytest.mark.processes
@pytest.mark.unforked
def test_the_command_prints_a_table_or_a_document_and_writes_a_page(decentral: Command, tmp_path: Path) -> None:  # noqa: F811
    result = decentral("compare", "--out", "a", "--repetitions", "2", "--steps", "500", "--", *STAND_IN)
    assert result.code == 0, result.err
    assert "script" in result.out
    assert "report: a/report.html" in result.out
    assert decentral("report", "a").out == result.out
    result = decentral("compare", "--json", "--out", "b", "--repetitions", "1", "--", *STAND_IN)
    assert [variant["name"] for variant in result.json["variants"]] == ["script", "ddp"]
    assert "stand_in.py" in Path(result.json["report"]).read_text()
    assert read_comparison(tmp_path / "a" / "comparison.json").methods[0].speedup_vs_best == 2
    assert decentral("report", "a", "b").line.startswith("a compares a script, which has no final scores")


def test_the_record_of_a_release_opens(decentral: Command, tmp_path: Path) -> None:  # noqa: F811
    """It was the only document of a comparison, and knew no search."""
    (tmp_path / "script-comparison.json").write_text(Path(__file__).with_name("released.json").read_text())
    printed = decentral("report", ".").out
    assert "lr x2, the highest tried" in printed
    assert re.search(r"script +0.50 s +1,000 .* 2.00x", printed)


LOOP = """\
import decentral
import torch

decentral.init()
model = torch.nn.Linear(8, 1)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), lr=0.01))
for step in range(10**9):
    optimizer.zero_grad()
    model(torch.ones(1, 8) + decentral.rank()).sum().backward()
    optimizer.step()
    decentral.log_metrics(progress=step / 20 if decentral.rank() else step / 40)
"""


@pytest.mark.processes
@pytest.mark.long
def test_a_script_under_torchrun_ends_when_its_last_rank_has_arrived(tmp_path: Path) -> None:
    """The loop itself never ends."""
    (tmp_path / "loop.py").write_text(LOOP)
    launch = ["torchrun", "--standalone", "--nproc-per-node", "2", "loop.py"]
    options = ["--json", "--out", "run", "--repetitions", "1", "--until", "progress>=1"]
    done = subprocess.run(
        [sys.executable, "-m", "decentral", "compare", *options, "--", *launch],
        cwd=tmp_path,
        env=os.environ | {"OMP_NUM_THREADS": "1", "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    document = json.loads(done.stdout)
    assert [variant["method"][:4] for variant in document["variants"]] == ["DSGD", "DDP("]
    assert document["ranks"] == 2
    assert [variant["momentum"] for variant in document["variants"]] == [0, 0]
    assert [variant["transport"] for variant in document["variants"]] == ["shared memory"] * 2
    assert "Messages: shared memory." in (tmp_path / document["report"]).read_text()
    for variant in document["variants"]:
        (run,) = variant["runs"]
        assert run["steps"] > 40
        assert 0 < run["arrived_s"] <= run["seconds"]
        assert run["step_bytes"] > 0
        assert 0 <= run["cpu_wait"] <= 1
