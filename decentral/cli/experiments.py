"""`decentral list`: list the experiments that ship with decentral, which other commands run by name."""

from decentral.cli.console import print_json
from decentral.cli.options import AsJson
from decentral.config.shipped import find_shipped_folder, summarize_shipped_experiments
from decentral.experiment.report.console import print_table, stdout


def list_(json: AsJson = False) -> None:
    """List the shipped experiments by purpose; other commands take their names as FILE."""
    groups = summarize_shipped_experiments()
    if json:
        print_json({name: summary for summaries in groups.values() for name, summary in summaries.items()})
        return
    for purpose, summaries in groups.items():
        stdout().print(f"{purpose}:", style="bold")
        print_table((), summaries.items())
        stdout().print()
    stdout().print("run one by its name: decentral speedup quickstart")
    stdout().print(f"to change one, copy its file from {find_shipped_folder('launch/experiments')}")
