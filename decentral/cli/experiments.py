"""`decentral list`: list the experiments that ship with decentral, which other commands run by name."""

from decentral.cli.console import print_json
from decentral.cli.options import AsJson
from decentral.config.shipped import find_shipped_folder, list_shipped_experiments
from decentral.experiment.report.console import print_table, stdout


def list_(json: AsJson = False) -> None:
    """List the shipped experiments; other commands take their names as FILE."""
    summaries = {}
    for name, file in list_shipped_experiments().items():
        with file.open(encoding="utf-8") as lines:
            summaries[name] = next(lines).removeprefix("#").strip()
    if json:
        print_json(summaries)
        return
    print_table((), summaries.items())
    stdout().print("run one by its name: decentral speedup quickstart")
    stdout().print(f"or copy its file to change it, from {find_shipped_folder('launch')}")
