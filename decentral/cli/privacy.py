"""Print the privacy of an experiment's methods, before a run and after it."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral.experiment.report.console import stdout

if TYPE_CHECKING:
    from decentral.config import Experiment
    from decentral.experiment.preparation import PreparedRun


def predict_statements(prepared: "Sequence[PreparedRun]", experiment: "Experiment") -> dict[str, Any]:
    """Return the privacy that runs would have, as a document for each private method by label."""
    from decentral.experiment.privacy_claims import predict_privacy

    found = {method.label: predict_privacy(method, experiment) for method in prepared}
    return {label: privacy.model_dump(mode="json") for label, privacy in found.items() if privacy is not None}


def print_statements(statements: dict[str, Any]) -> None:
    """Print the result of `predict_statements`."""
    from decentral.experiment.report.privacy_texts import describe_statements
    from decentral.experiment.results.privacy import Privacy

    for line in describe_statements({label: Privacy(**document) for label, document in statements.items()}):
        stdout().print(line, soft_wrap=True)


def print_run_privacy(folder: Path) -> None:
    """Print the final score of a private run with its epsilon and delta; nothing for other runs."""
    from decentral.experiment.report.privacy_texts import describe_run
    from decentral.experiment.results.comparison import COMPARISON_FILE
    from decentral.experiment.results.privacy_ledger import LEDGER_FILE
    from decentral.experiment.results.reading import read_comparison

    if (folder / LEDGER_FILE).exists():
        for line in describe_run(read_comparison(folder / COMPARISON_FILE).methods[0]):
            stdout().print(line, soft_wrap=True)
