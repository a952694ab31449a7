"""The tables of all commands, with long names: complete in a pipe, and readable on a terminal of 80 columns."""

from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import pytest
from rich.text import Text

from decentral.cli import bench, bench_compress, predicted_steps, trace
from decentral.experiment.report.console import print_table, stdout
from decentral.experiment.tracing.summary import RankSummary, TraceSummary
from tests.cli.conftest import SMALL, Command
from tests.experiment.report.sketches import EVERY, Sketch, Terminal, write_comparison

LONG = "gossip with a label of many words, adapt-while-communicate"
TIMED: dict[str, Any] = {"median_ms": 1234.5, "min_ms": 1200.25, "max_ms": 2345.75}
STEP = TIMED | {
    "name": LONG,
    "efficiency": 0.75,
    "over_ddp": 1.25,
    "overhead_ms": 12.5,
    "bytes_per_step": 123_456_789,
    "predicted_ms": 1111.5,
    "predicted_over_measured": 0.9,
}
BENCH = {
    "nodes": 8,
    "parameters": 10**7,
    "batch_size": 32,
    "transport": "auto",
    "repetitions": 5,
    "steps": 4,
    "network": None,
    "transports": {LONG: "shared memory", "ddp": "gloo"},
    "subjects": [STEP, STEP | {"name": "ddp", "over_ddp": None, "predicted_ms": None}],
}
PASSES = TIMED | {"gb_s": 12.5, "over_copy": 10.25}
COMPRESS = {
    "parameters": 10**7,
    "dtype": "float32",
    "device": "cpu",
    "machine": "a machine",
    "repetitions": 15,
    "clock": "processor time",
    "copy": PASSES,
    "subjects": [{"name": LONG, "bytes": 40_000_000, "ratio": 12.5, "encode": PASSES, "add": PASSES}],
}
PREDICTED = {
    "nodes": 8,
    "link": None,
    "assumed": [],
    "methods": [
        {
            "name": LONG,
            "bytes_per_round_busiest_node": 123_456_789,
            "compute_s": 1.2345,
            "communication_s": 0.0123,
            "hidden_s": 0.0012,
            "step_s": 1.2456,
            "efficiency": 0.99,
            "over_ddp": 0.5,
        }
    ],
}
RANK: dict[str, Any] = {
    "host": "host",
    "rounds": 10,
    "dropped_rounds": 0,
    "round_ms": 1234.56,
    "shares": dict.fromkeys(("forward", "backward", "local step", "mix", "wait", "post", "copy", "other"), 0.125),
    "evaluation_s": 1.0,
    "waited_ms": dict.fromkeys(range(1, 32), 12.34),
    "slowest_neighbor": 1,
    "overlap": 0.5,
    "sent_bytes": 10**6,
}
TRACE = TraceSummary(
    label=LONG,
    nodes=32,
    ranks=[RankSummary(node=node, **RANK) for node in range(2)],
    slowest_edge=(0, 1),
    clock_error_us=0,
)

DOCUMENTS: dict[str, Callable[[], None]] = {
    "bench step": lambda: bench._print(BENCH, Path("run")),
    "bench compress": lambda: bench_compress._print(COMPRESS),
    "explain --link": lambda: predicted_steps.print_prediction(PREDICTED),
    "trace summary": lambda: trace._print(TRACE),
}
COMMANDS = (
    "topology list",
    "topology explain exponential --nodes 16",
    pytest.param("topology rank --nodes 5 --parameters 10M --link 1gbit --latency 1ms", marks=pytest.mark.long),
    "topology walk ring --steps 2000 --tokens 5",
    "topology population complete --nodes 10 --tokens 5 --steps 100 --kill 10:2",
    "data show long.yaml",
    "explain long.yaml",
    "report run",
    "report run other",
)


def on_terminal(print_tables: Callable[[], object]) -> str:
    """Return what a terminal of 80 columns shows, without colors."""
    with redirect_stdout(Terminal()) as shown, pytest.MonkeyPatch.context() as patch:
        patch.setenv("COLUMNS", "80")
        patch.setenv("TERM", "xterm")
        print_tables()
    return Text.from_ansi(shown.getvalue()).plain


def check_tables(piped: str, shown: str) -> None:
    """Check that a terminal shows the words that a pipe gets, none of them broken, and that nothing is cut."""
    assert "…" not in piped + shown
    assert set(piped.split()) <= set(shown.split())
    unwrapped = ("decentral", "report: ")  # commands and paths
    assert max(len(line) for line in shown.splitlines() if not any(word in line for word in unwrapped)) <= 80


@pytest.mark.parametrize("name", DOCUMENTS)
def test_tables_of_documents(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    DOCUMENTS[name]()
    piped = capsys.readouterr().out
    assert LONG in piped
    check_tables(piped, on_terminal(DOCUMENTS[name]))


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.long_except(
    "topology list",
    "topology explain exponential --nodes 16",
    "topology population complete --nodes 10 --tokens 5 --steps 100 --kill 10:2",
    "data show long.yaml",
    "explain long.yaml",
    "report run other",
)
@pytest.mark.usefixtures("blank_curves")
def test_tables_of_commands(command: str, decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "long.yaml").write_text(f"{SMALL}compare: [{{label: '{LONG}', topology: complete}}]\n")
    for folder in ("run", "other") if "report" in command else ():
        write_comparison(tmp_path / folder, [Sketch(LONG, topology="ring"), *EVERY])
    piped = decentral(*command.split())
    assert piped.code == 0, piped.err
    if command.startswith("explain"):
        assert LONG in piped.out
    if command.startswith("report"):  # its tables are fitted to 80 columns in a pipe too
        assert set(LONG.split()) <= set(piped.out.split())
    check_tables(piped.out, on_terminal(lambda: decentral(*command.split())))


def test_a_table_without_rows_prints_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(["At", "Fault"], [])
    assert not capsys.readouterr().out


@pytest.mark.parametrize("is_rank", [False, True])
def test_the_terminal_that_mpirun_gives_a_rank_gets_no_styles(is_rank: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    if is_rank:
        monkeypatch.setenv("OMPI_COMM_WORLD_RANK", "0")
        monkeypatch.setenv("OMPI_COMM_WORLD_SIZE", "2")
    with redirect_stdout(Terminal()) as shown:
        stdout().print("table", style="bold")
    assert (shown.getvalue() == "table\n") == is_rank
