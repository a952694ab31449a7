"""The ledger of a run with differential privacy, which has a line for each round that the run ever began.

In `privacy_claims.py`, `keep_ledger` adds the line before the round, and `account_privacy` computes epsilon from them.

Unlike the metrics, it is not cut back when the run resumes: a round that is repeated with new noise is charged twice.
"""

from pathlib import Path

from pydantic import Field, ValidationError

from decentral.experiment.results.document import Document
from decentral.runtime.atomic_write import append_line

LEDGER_FILE = "privacy.jsonl"


class LedgerEntry(Document):
    """The parameters of one round from which its privacy cost is computed."""

    round: int
    rate: float = Field(gt=0, le=1)
    """Probability with which a sample took part."""
    noise: float = Field(ge=0, allow_inf_nan=False)
    """Standard deviation of the noise, divided by the clipping norm."""
    voided_by: list[str]
    """The reasons why the run's settings void the guarantee, as texts for the user. Only the first round after each
    start or resume records them, since resuming may change the settings. In other rounds the list is always empty."""


def append_entry(folder: Path, entry: LedgerEntry) -> None:
    """Add a round to the ledger of a run folder."""
    append_line(folder / LEDGER_FILE, entry.model_dump_json())


def read_ledger(folder: Path) -> list[LedgerEntry]:
    """Read the ledger of a run folder; return an empty list if the file is missing or any line is damaged.

    An empty list does not mean that nothing was spent: `account_privacy` claims no epsilon if rounds are missing.
    """
    try:
        return [LedgerEntry.model_validate_json(line) for line in (folder / LEDGER_FILE).read_bytes().splitlines()]
    except (FileNotFoundError, ValidationError):
        return []


def copy_void_reasons(run: Path, attempt: Path) -> None:
    """Give the folder that keeps a run's earlier models those rounds of the ledger which say that they are not private.

    The whole ledger is never copied: both folders could then be resumed, and each would spend the rest of the budget.
    """
    for entry in read_ledger(run):
        if entry.voided_by:
            append_entry(attempt, entry)
