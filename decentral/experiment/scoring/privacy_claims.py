"""State the differential privacy of a private method's runs: epsilon and delta, or the reasons why they do not hold.

A release is one noisy sum of gradients, and epsilon follows from the releases of a run. Each round is entered in a
ledger in the run folder before it begins, so that rounds which are repeated after resuming are counted again.
"""

import math
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import torch
from torch import Tensor

from decentral import config
from decentral.algorithms.private.accountant import Release, round_up
from decentral.algorithms.private.private_method import PrivateMethod
from decentral.errors import Notice
from decentral.experiment.results.comparison import SeedResult
from decentral.experiment.results.privacy import Privacy
from decentral.experiment.results.privacy_ledger import LEDGER_FILE, LedgerEntry, append_entry, read_ledger
from decentral.experiment.setup.preparation import PreparedRun
from decentral.experiment.setup.private_setup import get_private_method

EXACT_GRADIENTS = "evaluations record statistics of exact gradients (remove gradients from diagnostics)"
TUNED = "the learning rate was chosen by exact scores on training samples (tune on public data, and omit --tune)"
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
    reasons = list(_list_reasons(method, prepared))
    if is_tuned:
        reasons.append(TUNED)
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


def keep_ledger(prepared: PreparedRun, folder: Path) -> PreparedRun:
    """Return the run, which now enters each round in the ledger of `folder` beforehand if its method is private."""
    if (method := get_private_method(prepared.algorithm)) is None:
        return prepared
    reasons = list(_list_reasons(method, prepared))
    for reason in reasons:
        warnings.warn(f"no epsilon will be claimed: {reason}", Notice, stacklevel=2)
    is_first = True

    def begin(round: int) -> None:
        nonlocal is_first
        if is_first:
            _warn_of_excess(method, _count_whole_run(method, read_ledger(folder), round, prepared.experiment.rounds))
        rate, noise = method.describe_round(round)
        append_entry(folder, LedgerEntry(round=round, rate=rate, noise=noise, voided_by=reasons if is_first else []))
        is_first = False

    return prepared.report_rounds(begin)


def _count_whole_run(method: PrivateMethod, entries: Iterable[LedgerEntry], start: int, end: int) -> Counter[Release]:
    """Count the releases in a ledger's `entries`, plus the releases of the rounds in `range(start, end)`."""
    coming = method.count_releases(end) - method.count_releases(start)
    return Counter(Release(entry.rate, entry.noise) for entry in entries) + coming


def _warn_of_excess(method: PrivateMethod, releases: Counter[Release]) -> None:
    """Warn if the releases cost more than the method's target epsilon, as they can after resuming."""
    if method.epsilon is None:
        return
    spent = method.account(releases)
    if spent > method.epsilon:
        text = (
            f"including its earlier rounds, this run will spend epsilon {round_up(spent, 3):g}, not {method.epsilon:g}"
        )
        warnings.warn(text, Notice, stacklevel=2)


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


def _list_reasons(method: PrivateMethod, prepared: PreparedRun) -> Iterator[str]:
    """Yield each reason why the experiment voids the privacy guarantee, together with its remedy."""
    if method.clip is None:
        yield "gradients are not clipped (give algorithm.clip)"
    if math.isinf(method.account(method.count_releases(prepared.experiment.rounds))):
        yield "no noise is added (give algorithm.epsilon in place of noise)"
    elif method.randomness == "seed":
        yield "the noise follows from the recorded seed, so it can be subtracted (set algorithm.randomness: secret)"
    samples = sum(method.samples)
    if method.delta * samples >= 1:
        yield f"delta {method.delta:g} would allow publishing one of the {samples:,} samples (lower algorithm.delta)"
    if "gradients" in prepared.diagnostics:
        yield EXACT_GRADIENTS
    if "sharpness" in prepared.diagnostics:
        yield "evaluations record the exact curvature on training samples (remove sharpness from diagnostics)"
    train = prepared.task.data.train_inputs
    test = prepared.task.data.test_inputs
    if isinstance(train, Tensor) and isinstance(test, Tensor) and torch.equal(train, test):
        yield "the test samples, whose exact scores are recorded, are the training samples (use other data)"
    yield from _list_preprocessing(prepared.experiment.data)


def _list_preprocessing(section: config.Data) -> Iterator[str]:
    """Yield a reason if preprocessing lets one training sample change the inputs of other samples.

    A built-in data source without the setting `standardize_by` is assumed to do so.
    """
    if isinstance(section, config.OwnCode | config.Quadratics):
        return
    if (source := getattr(section, "standardize_by", None)) is None:
        yield (
            "scales or vocabulary of the inputs come from the training samples (load the data with your own function)"
        )
    elif source == "training":
        yield "inputs are standardized by statistics of the training samples (set data.standardize_by: test)"
