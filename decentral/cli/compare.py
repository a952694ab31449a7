"""`decentral compare -- COMMAND`: compare methods in a program of the user's own."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, Emulate, Out, locate_network
from decentral.config.notices import print_stderr
from decentral.errors import INTERRUPTED, ConfigError
from decentral.experiment.report.console import print_table, stdout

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
    from decentral.experiment.results.run_folder import create_run_folder
    from decentral.experiment.scripts.comparing import Plan, ScriptComparer
    from decentral.experiment.scripts.target import Target
    from decentral.experiment.scripts.variants import check_environment, parse_rates, parse_variants

    if until is None and (pattern or lr):
        raise ConfigError(f"{'--pattern' if pattern else '--lr'} without --until; say which value counts: accuracy=0.9")
    if until is None and steps is None and seconds is None:
        seconds = DEFAULT_SECONDS
    check_environment()
    plan = Plan(
        command=command,
        variants=parse_variants(variant or []),
        repetitions=repetitions,
        target=None if until is None else Target.parse(until, pattern),
        rates=parse_rates(lr),
        steps=steps,
        seconds=seconds,
        network=emulate and locate_network(emulate),
    )
    folder = create_run_folder(out, "compare")
    comparer = ScriptComparer(plan, folder, print_stderr)
    try:
        comparer.run()
    except KeyboardInterrupt:
        if not comparer.has_runs:
            raise
        report_script_comparison(comparer.write(), folder, json)
        raise typer.Exit(INTERRUPTED) from None
    report_script_comparison(comparer.write(), folder, json)


def report_script_comparison(comparison: "ScriptComparison", folder: Path, json: bool) -> None:
    """Write the page, and print the table or the document."""
    from rich.text import Text

    from decentral.experiment.scripts.page import write_script_page
    from decentral.experiment.scripts.table import build_caption, build_headline, build_rows, list_titles

    page = write_script_page(comparison, folder)
    if json:
        print_json(comparison.model_dump(mode="json") | {"report": str(page)})
        return
    rows = []
    for row in build_rows(comparison):
        name = Text(row.name)
        if row.error:
            name.append(f"\n{row.error}", style="red")
        cells = [Text(cell.text).append(f"\n{cell.spread}" if cell.spread else "", style="dim") for cell in row.cells]
        rows.append([name, *cells])
    out = stdout()
    print_table(["Variant", *list_titles(comparison)], rows)
    out.print()
    out.print(build_headline(comparison))
    for note in comparison.notes:
        out.print(f"note: {note}")
    out.print(Text(build_caption(comparison), style="dim"))
    out.print(f"report: {page}", soft_wrap=True)
