"""State the differential privacy of a private method's runs: epsilon and delta, or the reasons why they do not hold.

A release is one noisy sum of gradients, and epsilon follows from the releases of a run. Each round is entered in a
ledger in the run folder before it begins, so that rounds which are repeated after resuming are counted again.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from zlib import crc32

from decentral.algorithms.private.accountant import Release
from decentral.algorithms.private.private_method import PrivateMethod
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.preparation.privacy_leaks import TUNING, list_leaks
from decentral.experiment.preparation.private_setup import get_private_method
from decentral.experiment.results.comparison import SeedResult
from decentral.experiment.results.privacy import Privacy
from decentral.experiment.results.privacy_ledger import LEDGER_FILE, LedgerEntry, append_entry, read_ledger
from decentral.experiment.tasks.task import Task

INCOMPLETE = f"{LEDGER_FILE} is damaged or lacks rounds, so the privacy budget that the run has spent is unknown"


def is_private(prepared: PreparedRun) -> bool:
    """Whether the run's method is differentially private."""
    return get_private_method(prepared.algorithm) is not None


def predict_privacy(prepared: PreparedRun) -> Privacy | None:
    """Predict the privacy of runs that are neither tuned nor resumed; None if the method is not private."""
    if (method := get_private_method(prepared.algorithm)) is None:
        return None
    runs = [method.count_releases(prepared.experiment.rounds)] * len(prepared.experiment.seeds)
    return _build_statement(method, runs, _list_reasons(method, prepared))


def account_privacy(
    prepared: PreparedRun, folder: Path, runs: Sequence[SeedResult], *, is_tuned: bool
) -> Privacy | None:
    """State the privacy of ended runs, from their ledgers below `folder`; None if the method is not private."""
    if (method := get_private_method(prepared.algorithm)) is None:
        return None
    reasons = _list_reasons(method, prepared, is_tuned=is_tuned)
    spent = []
    for run in runs:
        entries = read_ledger(folder / run.folder)
        begun = {entry.round for entry in entries}
        end = max(begun, default=0) + 1 if run.failure else prepared.experiment.rounds
        if not begun.issuperset(range(end)):
            reasons.append(INCOMPLETE)
        reasons += [reason for entry in entries for reason in entry.voided_by]
        # The round in which a run diverges depends on its samples, so the rounds after that are charged too.
        spent.append(_count_whole_run(method, entries, end, prepared.experiment.rounds))
    return _build_statement(method, spent, reasons)


def keep_ledger(prepared: PreparedRun, folder: Path, *, is_tuned: bool) -> PreparedRun:
    """Return the run, which now enters each round in the ledger of `folder` beforehand if its method is private."""
    if (method := get_private_method(prepared.algorithm)) is None:
        return prepared
    reasons = _list_reasons(method, prepared, is_tuned=is_tuned)
    is_first = True

    def begin(round: int) -> None:
        nonlocal is_first
        rate, noise = method.describe_round(round)
        append_entry(folder, LedgerEntry(round=round, rate=rate, noise=noise, voided_by=reasons if is_first else []))
        is_first = False

    return prepared.report_rounds(begin)


def _count_whole_run(method: PrivateMethod, entries: Iterable[LedgerEntry], start: int, end: int) -> Counter[Release]:
    """Count the releases in a ledger's `entries`, plus the releases of the rounds in `range(start, end)`."""
    coming = method.count_releases(end) - method.count_releases(start)
    return Counter(Release(entry.rate, entry.noise) for entry in entries) + coming


def _build_statement(method: PrivateMethod, runs: Sequence[Counter[Release]], reasons: Iterable[str]) -> Privacy:
    voided_by = list(dict.fromkeys(reasons))
    return Privacy(
        epsilon=None if voided_by else max(map(method.account, runs)),
        delta=None if voided_by else method.delta,
        epsilon_all_seeds=None if voided_by else method.account(sum(runs, Counter())),
        voided_by=voided_by,
        adjacency=method.adjacency,
        trust=method.trust,
        seeds=len(runs),
        rounds=max(run.total() for run in runs),
        noise=method.multiplier,
        sampling_rate=method.describe_round(0).rate,
    )


def _list_reasons(method: PrivateMethod, prepared: PreparedRun, *, is_tuned: bool = False) -> list[str]:
    """Return each reason why the experiment voids the privacy guarantee, together with its remedy."""
    leaks = [*list_leaks(method, prepared.experiment, prepared.task.data, prepared.diagnostics)]
    if is_tuned:
        leaks.append(TUNING)
    return [str(leak) for leak in leaks]


def fingerprint_public_data(task: Task, *, is_private: bool) -> int:
    """Return the CRC of the samples that a run's files record; for a private run, only of what counts as public.

    A checksum of the training samples would let someone who knows all but one of them test guesses of that one.
    """
    if not is_private or task.data.is_local:
        return task.fingerprint
    tests = replace(task.data, train_inputs=task.data.test_inputs, train_targets=task.data.test_targets)
    sizes = repr([len(shard) for shard in task.shards])
    return crc32(sizes.encode(), replace(task, data=tests, unlabeled=None).fingerprint)
