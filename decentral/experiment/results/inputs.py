"""The fingerprints of the data and the code behind some results, and how two sets of them are compared.

`comparison/fingerprints.py` computes them. Results may meet in one verdict only if no fingerprint differs.
"""

from collections.abc import Mapping

from decentral.experiment.results.method_result import SeedResult

Inputs = Mapping[str, str]
"""A digest by the name of each input: a package, a file of the user, or `DATA` and a digest of the data's settings."""

DATA = "the data "
PACKAGES = ("decentral", "torch")
NOT_RECORDED = "Some runs have no fingerprint of their data"


def list_changes(inputs: Inputs, others: Inputs) -> list[str]:
    """Return the names of the inputs that both have, with different digests."""
    changed = (name for name, digest in inputs.items() if others.get(name, digest) != digest)
    return [DATA.strip() if name.startswith(DATA) else name for name in changed]


def has_user_changes(inputs: Inputs, others: Inputs) -> bool:
    """Return whether the data or a file of the user differs, so that a run is to be repeated."""
    return any(name not in PACKAGES for name in list_changes(inputs, others))


def describe_doubt(inputs: Inputs | None, others: Inputs | None) -> str | None:
    """Say why two results are not known to be of the same data and code; None if they are."""
    if inputs and others and (changes := list_changes(inputs, others)):
        return f"Runs differ in {changes[0]}"
    have_data = (any(name.startswith(DATA) for name in each or ()) for each in (inputs, others))
    return None if all(have_data) else NOT_RECORDED


def mark_unverified(run: SeedResult, doubt: str | None) -> SeedResult:
    """Return a run's result with the reason why no verdict may use it; unchanged if `doubt` is None."""
    return run if doubt is None else run.model_copy(update={"unverified": doubt})
