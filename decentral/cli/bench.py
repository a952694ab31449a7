"""`decentral bench step`, `memory` and `startup`: compare the methods' steps and memory, and short programs."""

from math import inf
from pathlib import Path
from time import monotonic
from typing import Annotated

import typer

from decentral.cli.bench_job import Document, Progress, run_benchmark
from decentral.cli.console import print_json
from decentral.cli.options import AsJson, File, Jitter, Latency, Loss, Netlab, Out, Overrides, Rate
from decentral.experiment.report.console import print_table, stdout

app = typer.Typer(help="Run benchmarks with interleaved measurements.", no_args_is_help=True)


@app.command("step")
def step(
    file: File = Path("bench_step"),
    set_: Overrides = None,
    repetitions: Annotated[int, typer.Option("--repetitions", min=1, metavar="N", help="Repetitions per method.")] = 20,
    steps: Annotated[int, typer.Option("--steps", min=1, metavar="N", help="Steps per repetition.")] = 4,
    rivals: Annotated[
        bool, typer.Option(help="Also time more baselines: decent-dp, and DDP with other settings.")
    ] = True,
    only: Annotated[
        list[str] | None,
        typer.Option("--only", metavar="NAME", help="Time only this row of the table; may be repeated."),
    ] = None,
    out: Out = None,
    json: AsJson = False,
    netlab: Netlab = None,
    rate: Rate = None,
    latency: Latency = None,
    jitter: Jitter = None,
    loss: Loss = None,
) -> None:
    """Time one step of each method, also under `decentral.wrap`, and compare with compute alone and with DDP.

    FILE defaults to bench_step.
    """
    from decentral.config.loading import load_experiment
    from decentral.experiment.benchmarks.step import bench_step
    from decentral.experiment.launching.netlab import build_lab
    from decentral.experiment.launching.ranks import Invocation
    from decentral.runtime.launch.world import World

    overrides = set_ or []
    lab = build_lab(netlab, rate=rate, latency=latency, jitter=jitter, loss=loss)
    loaded = load_experiment(file, overrides)

    def measure(world: World, _: Path, report: Progress) -> Document:
        return bench_step(world, loaded.experiment, repetitions, steps, rivals, only or (), _limit_rate(report))

    more = ["--repetitions", str(repetitions), "--steps", str(steps), "--rivals" if rivals else "--no-rivals"]
    more += [word for name in only or () for word in ("--only", name)]
    invocation = Invocation("bench step", file, overrides, more)
    run_benchmark(invocation, loaded, measure, _print, out=out, as_json=json, lab=lab)


def _limit_rate(report: Progress) -> Progress:
    """Return a function that passes a line on, unless it has passed one on a short time ago."""
    from decentral.experiment.report.progress import LINE_EVERY_S

    shown_s = -inf

    def report_if_due(line: str) -> None:
        nonlocal shown_s
        if monotonic() - shown_s >= LINE_EVERY_S:
            report(line)
            shown_s = monotonic()

    return report_if_due


@app.command("memory")
def memory(file: File, set_: Overrides = None, out: Out = None, json: AsJson = False) -> None:
    """Measure a rank's peak memory: without communication, with DDP, with each method under `wrap`, and in `train`."""
    from decentral.config.loading import load_experiment
    from decentral.experiment.benchmarks.memory import bench_memory
    from decentral.experiment.launching.ranks import Invocation
    from decentral.runtime.launch.world import World

    loaded = load_experiment(file, set_ or [])

    def measure(world: World, folder: Path, report: Progress) -> Document:
        return bench_memory(world, loaded.experiment, folder, report)

    run_benchmark(Invocation("bench memory", file, set_ or []), loaded, measure, _print_memory, out=out, as_json=json)


def _print_memory(document: Document, _: Path) -> None:
    rows = {**document["peak_bytes"], "predicted by explain": document["explained_bytes"]}
    cells = [(name, f"{peak / 1e6:,.0f}", f"{peak / document['parameter_bytes']:.2f}") for name, peak in rows.items()]
    print_table((f"one of {document['nodes']} ranks", "peak, MB", "peak / model size"), cells)


@app.command("startup")
def startup(
    repetitions: Annotated[
        int, typer.Option("--repetitions", min=1, metavar="N", help="Repetitions per program.")
    ] = 10,
    json: AsJson = False,
) -> None:
    """Compare the CPU time of a ten-round simulation with the CPU time of `import torch`."""
    from decentral.experiment.benchmarks.startup import bench_startup

    document = bench_startup(repetitions)
    if json:
        print_json(document)
        return
    stdout().print(f"{repetitions} interleaved repetitions; CPU time in seconds")
    rows = [
        (row["name"], f"{row['median_s']:.2f}", f"{row['min_s']:.2f}, {row['max_s']:.2f}")
        for row in document["programs"]
    ]
    print_table(("program", "median", "min, max"), rows)
    stdout().print(f"ratio: {document['ratio']:.2f}")


def _prediction_cells(row: dict[str, float]) -> tuple[str, str]:
    return f"{row['predicted_ms']:.1f}", f"{row['predicted_over_measured']:.2f}x"


def _print(document: Document, folder: Path) -> None:
    from decentral.experiment.report.network_texts import describe_hosts
    from decentral.experiment.report.quantities import format_value, in_bytes
    from decentral.experiment.report.transport_note import summarize_transports
    from decentral.experiment.results.comparison import Network

    subjects: list[dict[str, float]] = document["subjects"]
    titles = ("one step", "median", "min, max", "efficiency", "time / DDP", "overhead", "sent", "predicted", "ratio")
    digits = 2 if subjects[0]["median_ms"] < 10 else 1
    rows = [
        (
            str(row["name"]),
            f"{row['median_ms']:.{digits}f}",
            f"{row['min_ms']:.{digits}f}, {row['max_ms']:.{digits}f}",
            f"{row['efficiency']:.2f}",
            "-" if row["over_ddp"] is None else f"{row['over_ddp']:.2f}x",
            f"{row['overhead_ms']:+.{digits}f}",
            format_value(in_bytes, row["bytes_per_step"]),
            *(("-", "-") if row["predicted_ms"] is None else _prediction_cells(row)),
        )
        for row in subjects
    ]
    stdout().print(
        f"{document['nodes']} ranks, {document['parameters']} parameters, batch {document['batch_size']}, transport "
        f"{document['transport']}, {document['repetitions']} interleaved repetitions of {document['steps']} steps; "
        "times in ms; ratio: predicted time / measured median"
    )
    if document["network"] is not None:
        carried = f"with all hosts sending at once, {8e-6 * float(document['carried_bytes_s']):.0f} Mbit/s each"
        stdout().print(f"network lab: {describe_hosts(Network.model_validate(document['network']))}; {carried}")
    print_table(titles, rows)
    stdout().print(summarize_transports(document["transports"]), style="dim")
    stdout().print(f"recorded in {folder}")
