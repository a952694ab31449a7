"""`decentral bench large`: what each method costs with a large model."""

from pathlib import Path
from typing import Annotated

import typer

from decentral.cli.bench_job import Document, Progress, run_benchmark
from decentral.cli.options import AsJson, File, Latency, Netlab, Out, Overrides, Rate
from decentral.config.units import COUNTS, parse_option
from decentral.experiment.report.console import print_table, stdout

_COLUMNS = {
    "step_s": ("step, s", "{:.2f}"),
    "share_of_steps": ("relative throughput", "{:.2f}"),
    "more_models": ("extra memory", "{:.2f}"),
    "lag_steps": ("lag", "{:.1f}"),
    "pass_steps": ("steps per sync", "{:.1f}"),
    "copies_per_pass": ("copies", "{:.1f}"),
}


def large(
    file: File = Path("bench_large"),
    set_: Overrides = None,
    parameters: Annotated[str, typer.Option("--parameters", metavar="N", help="Number of model parameters.")] = "124M",
    step_s: Annotated[
        float,
        typer.Option("--step-s", min=0, max=60, metavar="SECONDS", help="Sleep time that replaces a step's compute."),
    ] = 0.3,
    steps: Annotated[int, typer.Option("--steps", min=4, metavar="N", help="Steps per method.")] = 60,
    out: Out = None,
    json: AsJson = False,
    netlab: Netlab = None,
    rate: Rate = None,
    latency: Latency = None,
) -> None:
    """Measure the step time, lag, CPU time and memory of each method with a large model.

    The model sleeps instead of computing. FILE defaults to bench_large; only its nodes, transport and methods are used.
    """
    from decentral.config.loading import load_experiment
    from decentral.experiment.benchmarks.large import LargeLoop, bench_large, check_nodes
    from decentral.experiment.launching.netlab import build_lab
    from decentral.experiment.launching.ranks import Invocation
    from decentral.runtime.launch.world import World

    lab = build_lab(netlab, rate=rate, latency=latency, jitter=None, loss=None)
    loaded = load_experiment(file, set_ or [])
    check_nodes(loaded.experiment.nodes)  # here it is told once, not by each rank
    loop = LargeLoop(round(parse_option("--parameters", parameters, COUNTS, 1e5, 1e11)), step_s, steps)

    def measure(world: World, _: Path, report: Progress) -> Document:
        return bench_large(world, loaded.experiment, loop, report)

    more = ["--parameters", parameters, "--step-s", str(step_s), "--steps", str(steps)]
    invocation = Invocation("bench large", file, set_ or [], more)
    run_benchmark(invocation, loaded, measure, _print, out=out, as_json=json, lab=lab)


def _print(document: Document, _: Path) -> None:
    stdout().print(
        f"{document['nodes']} ranks, {document['parameters']:,} parameters, transport {document['transport']}; "
        f"each gradient is a sleep of {document['sleep_s']:g} s"
    )
    rows = [
        (row["name"], *("-" if row[key] is None else form.format(row[key]) for key, (_, form) in _COLUMNS.items()))
        for row in document["methods"]
    ]
    print_table(("method", *(title for title, _ in _COLUMNS.values())), rows)
    stdout().print(
        "extra memory: peak beyond the model and its gradients, in model sizes. lag: steps that a model has not "
        "averaged yet. copies: CPU time per parameter and sync, as a multiple of memcpy's "
        f"{1e9 * document['copy_s']:.2f} ns",
        style="dim",
    )
