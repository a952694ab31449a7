"""`decentral trace`: merge or summarize the timelines recorded with `--trace`."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, Force
from decentral.config.output_files import refuse_existing
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.experiment.tracing.summary import RankSummary, TraceSummary

app = typer.Typer(help="Merge or summarize the timelines of a run.", no_args_is_help=True)

Run = Annotated[Path, typer.Argument(help="Run folder, recorded with --trace.", metavar="RUN", show_default=False)]


@app.command("merge")
def merge(
    run: Run,
    out: Annotated[
        Path | None, typer.Option("-o", "--out", metavar="FILE", help="Merged file; default: RUN/trace.json.")
    ] = None,
    force: Force = False,
    json: AsJson = False,
) -> None:
    """Merge the ranks' traces on rank 0's clock, for Perfetto (ui.perfetto.dev) or chrome://tracing."""
    from decentral.experiment.tracing import files
    from decentral.experiment.tracing.summary import summarize_traces

    if out is not None:  # the run folder's own file is made anew, like its report
        refuse_existing(out, force)
    ranks = files.read_rank_traces(run)
    out = out or run / "trace.json"
    files.write_merged_trace(ranks, out)
    found = summarize_traces(ranks)
    if json:
        print_json(found.model_dump(mode="json") | {"trace": str(out)})
        return
    clock = f"clocks within {found.clock_error_us:.0f} us" if found.clock_error_us else "one clock"
    stdout().print(f"{out}: {len(ranks)} ranks, {clock}")
    _print_dropped(found)


@app.command("summary")
def summarize(run: Run, json: AsJson = False) -> None:
    """Show how each rank spent the time of its rounds."""
    from decentral.experiment.tracing.files import read_rank_traces
    from decentral.experiment.tracing.summary import summarize_traces

    found = summarize_traces(read_rank_traces(run))
    if json:
        print_json(found.model_dump(mode="json"))
    else:
        _print(found)


def parse_trace_rounds(trace: bool, trace_rounds: int | None) -> int | None:
    """Return the number of rounds that `--trace` keeps; None without `--trace`.

    Raises:
        ConfigError: `--trace-rounds` is given without `--trace`.
    """
    from decentral.runtime.timeline import DEFAULT_ROUNDS

    if not trace and trace_rounds is not None:
        raise ConfigError(f"--trace-rounds {trace_rounds} without --trace; add --trace, or omit --trace-rounds")
    return (trace_rounds or DEFAULT_ROUNDS) if trace else None


def _print(found: "TraceSummary") -> None:
    categories = [name for name in found.ranks[0].shares if any(rank.shares.get(name) for rank in found.ranks)]
    waited = "wait per message, by neighbor"
    stdout().print(f"{found.label}, {found.nodes} nodes; fractions of the total time of all rounds")
    rows = [_row(rank, categories) for rank in found.ranks]
    print_table(("node", "round", *categories, "overlap", waited), rows, [waited])
    if found.slowest_edge is not None:
        stdout().print("slowest edge: {}-{}".format(*found.slowest_edge))
    _print_dropped(found)


def _row(rank: "RankSummary", categories: list[str]) -> list[str]:
    return [
        str(rank.node),
        "-" if rank.round_ms is None else f"{rank.round_ms:.2f} ms",
        *(f"{rank.shares.get(name, 0.0):.1%}" for name in categories),
        "-" if rank.overlap is None else f"{rank.overlap:.0%}",
        ", ".join(f"{neighbor}: {waited_ms:.2f} ms" for neighbor, waited_ms in rank.waited_ms.items()),
    ]


def _print_dropped(found: "TraceSummary") -> None:
    if any(rank.dropped_rounds for rank in found.ranks):
        kept = max(rank.rounds for rank in found.ranks)
        stdout().print(f"covers the last {kept} rounds; earlier ones were dropped (--trace-rounds keeps more)")
