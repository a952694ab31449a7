"""Texts for missing values: a target that was not reached, a run that failed."""

from collections import Counter

from decentral.experiment.report.quantities import NONE
from decentral.experiment.results.comparison import PARTIAL
from decentral.experiment.results.method_result import MethodResult

NOT_REACHED = "not reached"
TARGET_FIELDS = (
    "rounds_to_target",
    "bytes_to_target",
    "seconds_to_target",
    "samples_to_target",
    "rounds_to_merged",
    "seconds_to_merged",
    "rounds_to_every_node",
    "seconds_to_every_node",
)
"""Fields of `SeedResult` that are null if the target was not reached."""


def count_missing(method: MethodResult, key: str) -> Counter[str]:
    """Count the seeds without a number by reason: `not reached`, `diverged` or `none`.

    Args:
        key: the number's field in `SeedResult`.
    """
    if key == "samples_to_target" and key not in method.spread:  # this method does not count samples
        return Counter()
    reason = NOT_REACHED if key in TARGET_FIELDS else classify_failure(method)
    return Counter(reason for run in method.per_seed if getattr(run, key) is None)


def describe_missing(method: MethodResult, key: str) -> str:
    """Say why the median of the field `key` is missing, such as `not reached by 2 of 3 seeds`."""
    missing = count_missing(method, key)
    if not missing:
        return NONE
    reason, count = missing.most_common(1)[0]
    seeds = len(method.per_seed)
    return f"{reason} by {count} of {seeds} {method.run_kind}s" if reason == NOT_REACHED and seeds > 1 else reason


def describe_failures(method: MethodResult) -> str:
    """Count the failed seeds, such as `1 of 3 seeds diverged`; empty if all runs finished."""
    count = sum(run.failure is not None for run in method.per_seed)
    return f"{count} of {len(method.per_seed)} {method.run_kind}s {classify_failure(method)}" if count else ""


def classify_failure(method: MethodResult) -> str:
    """Return `diverged`, `failed` or `partly recorded` if a run ended early, else `none`."""
    failures = [run.failure for run in method.per_seed if run.failure is not None]
    if not failures:
        return NONE
    if all(failure.startswith(PARTIAL) for failure in failures):
        return "partly recorded"
    return "diverged" if all("diverged" in failure for failure in failures) else "failed"
