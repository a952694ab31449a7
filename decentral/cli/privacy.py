"""Print the privacy of an experiment's methods before a run."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from decentral.experiment.report.console import stdout

if TYPE_CHECKING:
    from decentral.experiment.preparation.prepared_run import PreparedRun


def predict_statements(prepared: "Sequence[PreparedRun]") -> dict[str, Any]:
    """Return the privacy that runs would have, as a document for each private method by label."""
    from decentral.experiment.scoring.privacy_claims import predict_privacy

    found = {method.label: predict_privacy(method) for method in prepared}
    return {label: privacy.model_dump(mode="json") for label, privacy in found.items() if privacy is not None}


def print_statements(statements: dict[str, Any]) -> None:
    """Print the result of `predict_statements`."""
    from decentral.experiment.report.privacy_texts import describe_statements
    from decentral.experiment.results.privacy import Privacy

    for line in describe_statements({label: Privacy(**document) for label, document in statements.items()}):
        stdout().print(line, soft_wrap=True)
