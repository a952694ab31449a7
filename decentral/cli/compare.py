"""`decentral compare -- COMMAND`: compare methods in a program of the user's own."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, Emulate, Out, locate_network
from decentral.cli.speedup import report_comparison
from decentral.config.notices import print_stderr
from decentral.errors import INTERRUPTED, ConfigError

if TYPE_CHECKING:
    from decentral.experiment.scripts.document import ScriptComparison

DEFAULT_SECONDS = 10.0


def compare(
    command: Annotated[
        list[str],
        typer.Argument(metavar="-- COMMAND...", help="What starts the script, such as torchrun ... train.py."),
    ],
    variant: Annotated[
        list[str] | None,
        typer.Option(
            "--variant",
            metavar="[NAME=]METHOD",
            help="script (as it is), ddp, none (no messages), dsgd, or NAME={name: dsgd, every: 4}; repeat for more.",
        ),
    ] = None,
    repetitions: Annotated[
        int, typer.Option("--repetitions", min=1, metavar="N", help="Runs of each variant; fewer than 6 prove nothing.")
    ] = 6,
    until: Annotated[
        str | None,
        typer.Option("--until", metavar="NAME=VALUE", help="Compare the time to this value, such as accuracy=0.9."),
    ] = None,
    pattern: Annotated[
        str | None,
        typer.Option("--pattern", metavar="REGEX", help="Find that value in the output, as by 'acc: ([0-9.]+)'."),
    ] = None,
    lr: Annotated[
        str | None,
        typer.Option("--lr", metavar="RATES", help="First choose each variant's learning rate, such as 0.03,0.1,0.3."),
    ] = None,
    trials: Annotated[
        int | None,
        typer.Option("--trials", min=1, metavar="N", help="First search for each variant's best settings, by N runs."),
    ] = None,
    steps: Annotated[
        int | None, typer.Option("--steps", min=2, metavar="N", help="End each run after so many steps.")
    ] = None,
    seconds: Annotated[
        float | None,
        typer.Option(
            "--seconds", min=0.1, metavar="S", help="End each run after so much training; default: 10 without --until."
        ),
    ] = None,
    emulate: Emulate = None,
    out: Out = None,
    json: AsJson = False,
) -> None:
    """Run a script that calls `decentral.wrap` by several methods in turns, and compare their speed.

    By default these are the script's own method, torch's DDP and gossip.
    """
    from decentral.experiment.results.run_folder import create_run_folder, lock_run_folder
    from decentral.experiment.scripts.comparing import Plan, ScriptComparer
    from decentral.experiment.scripts.target import Target
    from decentral.experiment.scripts.variants import check_environment, parse_rates, parse_variants

    given = [name for name, value in {"--pattern": pattern, "--lr": lr, "--trials": trials}.items() if value]
    if until is None and given:
        raise ConfigError(f"{given[0]} without --until; say which value counts: accuracy=0.9")
    if lr and trials:
        raise ConfigError("--lr cannot be combined with --trials, which also searches for the rate; give one of them")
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
    report_script_comparison(comparer.write(), folder, json)


def report_script_comparison(record: "ScriptComparison", folder: Path, json: bool) -> None:
    """Write the comparison of a script's runs, and report it like any other; `json` prints the record of the runs."""
    from decentral.experiment.report.headline import build_verdict
    from decentral.experiment.report.page import write_report
    from decentral.experiment.results.comparison import COMPARISON_FILE
    from decentral.experiment.results.run_folder import write_json
    from decentral.experiment.scripts.results import build_comparison

    comparison = build_comparison(record)
    write_json(folder / COMPARISON_FILE, comparison.model_dump(mode="json"))
    if json:
        verdict = build_verdict(comparison).to_document()
        print_json(record.model_dump(mode="json") | verdict | {"report": str(write_report(folder))})
    else:
        report_comparison(folder, json)
