"""Keeps a run with `epsilon` within that budget when its folder's ledger has spent a part of it already.

Rounds after the checkpoint that a run resumes from are repeated with new noise, and so are charged twice. The remaining
rounds then get more noise, or the run is refused.
"""

import json
import warnings
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from decentral.algorithms.private.accountant import Release, find_noise, round_up
from decentral.algorithms.private.private_method import PrivateMethod
from decentral.errors import ConfigError, Notice
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.preparation.privacy_leaks import NO_BUDGET, refuse_earlier_runs
from decentral.experiment.preparation.private_setup import get_private_method
from decentral.experiment.results.privacy_ledger import LEDGER_FILE, read_ledger

MAX_NOISE_FACTOR = 2.0
"""How many times its planned noise a run may get. With much more, the last rounds would undo the training."""


def fit_to_budget(
    prepared: PreparedRun,
    folder: Path,
    start: int,
    has_ledger: bool = True,
    broadcast: Callable[[str, str], str] = lambda _, text: text,
    comparison: Path | None = None,
) -> PreparedRun:
    """Return the run with the noise that its remaining budget requires; unchanged unless it sets `epsilon`.

    All ranks call this together, before the run changes its folder.

    Args:
        start: the round from which the run goes on.
        has_ledger: whether this process keeps the ledger in `folder`.
        broadcast: called with a key and a text; returns the text of the process that has the ledger.
        comparison: the folder of the comparison that the run belongs to, which has one budget for all its files.

    Raises:
        ConfigError: too little of the budget is left, or it is unknown how much.
    """
    method = get_private_method(prepared.algorithm)
    if method is None or method.epsilon is None:
        return prepared
    outcome: float | str = method.multiplier
    try:
        if has_ledger:
            if comparison is not None:
                refuse_earlier_runs(prepared.experiment, comparison, folder)
            outcome = _choose_noise(method, method.epsilon, folder, range(start, prepared.experiment.rounds))
    except ConfigError as error:
        outcome = str(error)
    outcome = json.loads(broadcast(f"noise/{prepared.run_name}", json.dumps(outcome)))
    if isinstance(outcome, str):
        refusal = ConfigError(outcome, (*prepared.method.algorithm.path, "epsilon"))
        refusal.echo = not has_ledger
        raise refusal
    return replace(prepared, algorithm=replace(method, multiplier=outcome))


def _choose_noise(method: PrivateMethod, epsilon: float, folder: Path, rounds: range) -> float:
    """Return the noise multiplier with which `rounds` and those in the ledger of `folder` spend at most `epsilon`."""
    ledger = folder / LEDGER_FILE
    entries = read_ledger(folder)
    is_damaged = not entries and ledger.exists() and ledger.stat().st_size > 0
    if is_damaged or not {entry.round for entry in entries}.issuperset(range(rounds.start)):
        raise ConfigError(
            f"{ledger} is damaged or lacks rounds, so the spent budget is unknown; restore it; {NO_BUDGET}"
        )
    if reasons := [reason for entry in entries for reason in entry.voided_by]:
        raise ConfigError(f"epsilon does not hold for the earlier rounds in {folder}: {reasons[0]}; {NO_BUDGET}")
    spent = Counter(Release(entry.rate, entry.noise) for entry in entries)

    def spend(noise: float) -> float:
        noised = replace(method, multiplier=noise)
        return method.account(spent + (noised.count_releases(rounds.stop) - noised.count_releases(rounds.start)))

    if spend(method.multiplier) <= epsilon:
        return method.multiplier
    first_noise = entries[0].noise
    if spend(MAX_NOISE_FACTOR * max(method.multiplier, first_noise)) > epsilon:
        raise ConfigError(
            f"found epsilon: {epsilon:g}, of which the {len(entries):,} rounds begun in {folder} have spent "
            f"{round_up(method.account(spent), 3):g}, too much for {len(rounds):,} more; export the model as it is, or "
            f"raise the budget with -s algorithm.epsilon={round_up(spend(first_noise), 3):g}"
        )
    noise = find_noise(spend, epsilon)
    text = f"earlier rounds have spent part of epsilon {epsilon:g}, so the noise rises to {noise:g}"
    warnings.warn(text, Notice, stacklevel=3)
    return noise
