"""`decentral train FILE`: run the experiment's own method on real processes."""

from pathlib import Path

from decentral.cli.console import print_json
from decentral.cli.imports import import_without_collection
from decentral.cli.options import (
    AsJson,
    Continue,
    Emulate,
    File,
    From,
    Jitter,
    Latency,
    Loss,
    Netlab,
    Nproc,
    Out,
    Overrides,
    Rate,
    Resume,
    Stragglers,
    Trace,
    TraceRounds,
    add_emulation,
)
from decentral.experiment.report.console import print_captioned, stdout


def train(
    file: File,
    set_: Overrides = None,
    nproc: Nproc = None,
    out: Out = None,
    resume: Resume = None,
    from_: From = None,
    continue_: Continue = False,
    json: AsJson = False,
    straggler: Stragglers = None,
    trace: Trace = False,
    trace_rounds: TraceRounds = None,
    emulate: Emulate = None,
    netlab: Netlab = None,
    rate: Rate = None,
    latency: Latency = None,
    jitter: Jitter = None,
    loss: Loss = None,
) -> None:
    """Train on real processes, one per node. Under a launcher, run as one rank; otherwise start all ranks locally."""
    with import_without_collection():
        from decentral.cli.straggler import add_straggler_override
        from decentral.cli.trace import parse_trace_rounds
        from decentral.experiment.launching.netlab import build_lab
        from decentral.experiment.launching.train import train_experiment

    overrides = add_emulation(add_straggler_override(set_ or [], straggler), emulate)
    traced = parse_trace_rounds(trace, trace_rounds)
    folder = train_experiment(
        file,
        overrides,
        out=out,
        resume=resume,
        checkpoint=from_,
        continues=continue_,
        nproc=nproc,
        lab=build_lab(netlab, rate=rate, latency=latency, jitter=jitter, loss=loss),
        traced_rounds=traced,
    )
    if folder is None:
        return
    if traced and not json:
        stdout().print(f"traced; decentral trace merge {folder}, or trace summary {folder}")
    report_run(folder, json)


def report_run(folder: Path, json: bool) -> None:
    """Print where a finished run is recorded, or its document; also its sites, and epsilon if it is private."""
    from decentral.experiment.report.privacy_texts import describe_run
    from decentral.experiment.results.comparison import COMPARISON_FILE
    from decentral.experiment.results.privacy_ledger import LEDGER_FILE
    from decentral.experiment.results.reading import read_comparison

    comparison = read_comparison(folder / COMPARISON_FILE)
    if json:
        print_json(comparison.model_dump(mode="json"))
        return
    if (failure := comparison.methods[0].per_seed[0].failure) is not None:
        stdout().print(f"{folder}: {failure}", soft_wrap=True, markup=False)
        return
    if comparison.methods[0].per_seed[0].sites:
        from decentral.experiment.report.terminal_table import build_table_of_sites

        if (sites := build_table_of_sites(comparison)) is not None:
            print_captioned(sites)
    if (folder / LEDGER_FILE).exists():
        for line in describe_run(comparison.methods[0]):
            stdout().print(line, soft_wrap=True)
    stdout().print(f"recorded in {folder}; decentral report {folder} writes the report")
