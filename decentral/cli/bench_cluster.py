"""`decentral bench cluster`: each method's relative throughput on a cluster's network."""

from math import isnan
from pathlib import Path
from typing import Annotated

import typer

from decentral.cli.bench_job import Document, Progress, run_benchmark
from decentral.cli.options import AsJson, File, Latency, Netlab, Out, Overrides, Rate
from decentral.config.units import COUNTS, parse_option
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout


def cluster(
    file: File = Path("bench_cluster"),
    set_: Overrides = None,
    parameters: Annotated[str, typer.Option("--parameters", metavar="N", help="Number of model parameters.")] = "2.5M",
    step_s: Annotated[
        float,
        typer.Option("--step-s", min=0, max=60, metavar="SECONDS", help="Sleep time that replaces a step's compute."),
    ] = 0.45,
    step_jitter: Annotated[
        float,
        typer.Option(
            "--step-jitter", min=0, max=1, metavar="FRACTION", help="Standard deviation of the log of the sleep time."
        ),
    ] = 0.0,
    steps: Annotated[int, typer.Option("--steps", min=1, metavar="N", help="Timed steps per repetition.")] = 12,
    repetitions: Annotated[int, typer.Option("--repetitions", min=1, metavar="N", help="Repetitions per method.")] = 3,
    only: Annotated[
        list[str] | None,
        typer.Option("--only", metavar="NAME", help="Time only this row of the table; may be repeated."),
    ] = None,
    out: Out = None,
    json: AsJson = False,
    netlab: Netlab = None,
    rate: Rate = None,
    latency: Latency = None,
) -> None:
    """Measure the throughput of each method, DDP and decent-dp, relative to no communication.

    The model's layers sleep instead of computing. FILE defaults to bench_cluster; only its nodes, device, transport and
    methods are used. decent-dp is included if it is installed and the number of nodes is a power of two.
    """
    from decentral.config.loading import load_experiment
    from decentral.experiment.benchmarks.cluster import ClusterLoop, bench_cluster, select_rows
    from decentral.experiment.launching.netlab import build_lab
    from decentral.experiment.launching.ranks import Invocation
    from decentral.runtime.launch.world import World

    size = round(parse_option("--parameters", parameters, COUNTS, 1e4, 1e11))
    numbers = {"--parameters": size, "--step-s": step_s, "--step-jitter": step_jitter}
    numbers |= {"--steps": steps, "--repetitions": repetitions}
    if undefined := [option for option, number in numbers.items() if isnan(number)]:
        raise ConfigError(f"found {undefined[0]} nan; give a number")
    lab = build_lab(netlab, rate=rate, latency=latency, jitter=None, loss=None)
    loaded = load_experiment(file, set_ or [])
    names = select_rows(loaded.experiment, only or ())
    loop = ClusterLoop(size, step_s, step_jitter, steps, repetitions)

    def measure(world: World, _: Path, report: Progress) -> Document:
        return bench_cluster(world, loaded.experiment, loop, names, report)

    more = [f"{option}={number}" for option, number in numbers.items()] + [f"--only={name}" for name in only or ()]
    invocation = Invocation("bench cluster", file, set_ or [], more)
    run_benchmark(invocation, loaded, measure, _print, out=out, as_json=json, lab=lab)


def _print(document: Document, _: Path) -> None:
    from decentral.experiment.report.network_texts import describe_hosts
    from decentral.experiment.results.comparison import Network

    jitter = f" with a jitter of {document['step_jitter']:.0%}" if document["step_jitter"] else ""
    stdout().print(
        f"{document['nodes']} ranks, {document['parameters']:,} parameters, transport {document['transport']}; each "
        f"gradient is a sleep of {document['step_s']:g} s{jitter}; medians of {document['repetitions']} interleaved "
        f"repetitions of {document['steps']} steps"
    )
    if document["network"] is not None:
        stdout().print(f"network lab: {describe_hosts(Network.model_validate(document['network']))}")
    rows = [
        (
            row["name"],
            f"{row['step_s']:.3f}",
            f"{row['share_of_steps']:.2f}",
            f"{min(row['shares']):.2f}, {max(row['shares']):.2f}",
        )
        for row in document["methods"]
    ]
    print_table(("method", "step, s", "relative throughput", "min, max"), rows)
    for row in document["methods"]:
        stdout().print(f"{row['name']}: {row['script']}")
    stdout().print("A step is one minibatch. The table shows throughput only, not sample efficiency.", style="dim")
