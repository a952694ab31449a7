"""`decentral compare -- COMMAND`: compare methods in a program of the user's own."""

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, Emulate, Out, locate_network
from decentral.cli.speedup import report_comparison
from decentral.config.notices import print_stderr
from decentral.errors import INTERRUPTED, ConfigError

if TYPE_CHECKING:
    from decentral.experiment.script_comparison.document import ScriptComparison

DEFAULT_SECONDS = 10.0


def compare(
    command: Annotated[
        list[str],
        typer.Argument(metavar="-- COMMAND...", help="Command that starts the script, such as torchrun ... train.py."),
    ],
    variant: Annotated[
        list[str] | None,
        typer.Option(
            "--variant",
            metavar="[NAME=]METHOD",
            help="Method to compare: script (unchanged), ddp, none (no communication), dsgd, or NAME={name: dsgd, "
            "every: 4}; may be repeated.",
        ),
    ] = None,
    repetitions: Annotated[
        int,
        typer.Option(
            "--repetitions", min=1, metavar="N", help="Runs per variant; a significant difference needs at least 6."
        ),
    ] = 6,
    until: Annotated[
        str | None,
        typer.Option(
            "--until",
            metavar="TARGET",
            help="Compare the time to reach this target, such as accuracy=0.9, 'bleu>=30' or 'wer<=0.1'.",
        ),
    ] = None,
    pattern: Annotated[
        str | None,
        typer.Option(
            "--pattern",
            metavar="REGEX",
            help="Regular expression that finds the --until metric in the output, such as 'acc: ([0-9.]+)'.",
        ),
    ] = None,
    lr: Annotated[
        str | None,
        typer.Option(
            "--lr",
            metavar="A,B,...",
            help="First choose each variant's learning rate from this list, such as 0.03,0.1,0.3.",
        ),
    ] = None,
    trials: Annotated[
        int | None,
        typer.Option("--trials", min=1, metavar="N", help="First tune each variant's settings in N runs."),
    ] = None,
    steps: Annotated[
        int | None, typer.Option("--steps", min=2, metavar="N", help="Stop each run after this many steps.")
    ] = None,
    seconds: Annotated[
        float | None,
        typer.Option(
            "--seconds",
            min=0.1,
            metavar="S",
            help="Stop each run after this training time; default: 10 without --until.",
        ),
    ] = None,
    emulate: Emulate = None,
    out: Out = None,
    json: AsJson = False,
) -> None:
    """Run your own script, unchanged, and find out what decentral gains.

    A script with plain DDP runs for ten steps, and gets its communication ratio and the line to add. A script with
    `tree_hook` is compared with plain DDP, and one that calls `decentral.wrap` with DDP and gossip.
    """
    from decentral.experiment.results.run_folder import create_run_folder, lock_run_folder
    from decentral.experiment.script_comparison.comparing import Plan, ScriptComparer
    from decentral.experiment.script_comparison.target import Target
    from decentral.experiment.script_comparison.variants import check_environment, parse_rates, parse_variants

    given = [name for name, value in {"--pattern": pattern, "--lr": lr, "--trials": trials}.items() if value]
    if until is None and given:
        raise ConfigError(f"{given[0]} without --until; add a target, such as --until accuracy=0.9")
    if lr and trials:
        raise ConfigError("--lr cannot be combined with --trials, which also tunes the learning rate; give one of them")
    if until is None and steps is None and seconds is None:
        seconds = DEFAULT_SECONDS
    check_environment()
    plan = Plan(
        command=command,
        variants=parse_variants(variant or []),
        repetitions=repetitions,
        target=None if until is None else Target.parse(until, pattern),
        rates=parse_rates(lr),
        trials=trials,
        steps=steps,
        seconds=seconds,
        network=emulate and locate_network(emulate),
    )
    folder = create_run_folder(out, "compare")
    comparer = ScriptComparer(plan, folder, print_stderr)
    try:
        with lock_run_folder(folder):
            comparer.run()
    except KeyboardInterrupt:
        if not comparer.has_runs:
            raise
        report_script_comparison(comparer.write(), folder, json)
        raise typer.Exit(INTERRUPTED) from None
    if comparer.advice is None:
        report_script_comparison(comparer.write(), folder, json)
    elif json:
        print_json(asdict(comparer.advice) | {"line": comparer.advice.line})
    else:
        typer.echo(comparer.advice.describe())


def report_script_comparison(record: "ScriptComparison", folder: Path, json: bool) -> None:
    """Write the comparison of a script's runs, and report it like any other; `json` prints the record of the runs."""
    from decentral.experiment.report.headline import build_verdict
    from decentral.experiment.report.page import write_report
    from decentral.experiment.results.comparison import COMPARISON_FILE
    from decentral.experiment.results.run_folder import write_json
    from decentral.experiment.script_comparison.results import add_ratios, build_comparison

    comparison = build_comparison(record)
    write_json(folder / COMPARISON_FILE, comparison.model_dump(mode="json"))
    if json:
        verdict = build_verdict(comparison).to_document()
        print_json(add_ratios(record).model_dump(mode="json") | verdict | {"report": str(write_report(folder))})
    else:
        report_comparison(folder, json)
