"""`decentral speedup FILE`: compare all methods of an experiment with centralized training."""

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.imports import import_without_collection
from decentral.cli.options import (
    AsJson,
    Emulate,
    File,
    Jitter,
    Latency,
    Loss,
    Netlab,
    Nproc,
    Out,
    Overrides,
    Rate,
    Simulated,
    Stragglers,
    Trace,
    TraceRounds,
    Tune,
    add_emulation,
)
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_captioned, print_lines, stdout
from decentral.experiment.report.progress import show_progress

if TYPE_CHECKING:
    from decentral.config.loading import LoadedExperiment


def speedup(
    file: File,
    set_: Overrides = None,
    nproc: Nproc = None,
    out: Out = None,
    resume: Annotated[
        Path | None, typer.Option("--resume", metavar="RUN", help="Resume in this folder, and skip finished runs.")
    ] = None,
    continue_: Annotated[
        bool, typer.Option("--continue", help="Like --resume, if --out already holds a comparison.")
    ] = False,
    json: AsJson = False,
    simulated: Simulated = False,
    predict: Annotated[
        bool, typer.Option("--predict", help="Also simulate the runs with the file's `clock:`, and compare the times.")
    ] = False,
    tune: Tune = False,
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
    """Compare the file's method with its `compare:` methods and baselines at every seed, in a table and a report."""
    with import_without_collection():
        from decentral.cli.straggler import add_straggler_override
        from decentral.cli.trace import parse_trace_rounds
        from decentral.config.loading import load_experiment
        from decentral.experiment.launching.netlab import build_lab
        from decentral.experiment.launching.speedup import measure_speedup, simulate_speedup

    overrides = add_emulation(add_straggler_override(set_ or [], straggler), emulate)
    out = _choose_folder(out, resume, continue_)
    continues = continue_ or resume is not None
    traced = parse_trace_rounds(trace, trace_rounds)
    lab = build_lab(netlab, rate=rate, latency=latency, jitter=jitter, loss=loss)
    if predict:
        predicted = load_experiment(file, overrides)
        _check_predict(predicted, tune)
    if simulated:
        real: dict[str, object] = {"--nproc": nproc, "--netlab": netlab, "--emulate": emulate, "--trace": traced}
        _refuse_when_simulated(real | {"--predict": predict or None})
        report_comparison(simulate_speedup(file, overrides, out=out, tune=tune, continues=continues), json)
        return
    folder = measure_speedup(
        file, overrides, out=out, tune=tune, nproc=nproc, lab=lab, traced_rounds=traced, continues=continues
    )
    if folder is not None:
        if predict and not predicted.experiment.simulates_seeds:
            _predict(file, predicted, overrides, folder)
        report_comparison(folder, json)
        if traced and not json:
            stdout().print(f"traced; decentral trace merge {folder}/METHOD/seed-SEED")


def _choose_folder(out: Path | None, resume: Path | None, continues: bool) -> Path | None:
    from decentral.experiment.launching.resuming import parse_resume_point
    from decentral.experiment.results.run_folder import check_begun

    if parse_resume_point(resume, None, out) is not None and resume is not None:
        check_begun(resume)
    elif continues and out is None:
        raise ConfigError("--continue without --out; give the run folder with --out RUN")
    return resume or out


def _check_predict(loaded: "LoadedExperiment", tune: bool) -> None:
    from decentral.experiment.prediction.comparison import check_predictable

    with loaded.document.locate_errors():
        check_predictable(loaded.experiment, tunes=tune)


def _predict(file: Path, loaded: "LoadedExperiment", overrides: list[str], folder: Path) -> None:
    import torch

    from decentral.experiment.launching import ranks
    from decentral.experiment.prediction.comparison import predict_comparison

    torch.set_num_threads(loaded.experiment.threads)
    with (
        loaded.document.locate_errors(),
        show_progress(loaded.experiment.rounds) as progress,
        warnings.catch_warnings(),
    ):
        warnings.simplefilter("ignore")  # the measured runs gave the same warnings
        predict_comparison(
            loaded.experiment, folder, ranks.format_command("speedup", file, overrides, ["--simulated"]), progress
        )


def _refuse_when_simulated(options: dict[str, object]) -> None:
    if given := [option for option, value in options.items() if value is not None]:
        raise ConfigError(f"{' '.join(given)} with --simulated, which starts no processes; omit one of them")


def report_comparison(folder: Path, json: bool, plots: Sequence[str] = ()) -> None:
    """Write the report of a finished comparison, and print its table or document."""
    from decentral.experiment.report.headline import build_verdict
    from decentral.experiment.report.terminal_table import (
        build_comparison_table,
        build_predicted_table,
        build_table_of_sites,
    )
    from decentral.experiment.report.updating import update_report
    from decentral.experiment.results.comparison import COMPARISON_FILE
    from decentral.experiment.results.reading import read_comparison

    page = update_report(folder, plots)
    comparison = read_comparison(folder / COMPARISON_FILE)
    verdict = build_verdict(comparison)
    if json:
        print_json(comparison.model_dump(mode="json") | verdict.to_document() | {"report": str(page)})
        return
    print_captioned(build_comparison_table(comparison))
    for table in filter(None, (build_table_of_sites(comparison), build_predicted_table(comparison))):
        stdout().print()
        print_captioned(table)
    print_lines(["", *verdict.format_lines()])
    stdout().print(f"report: {page}", soft_wrap=True)
