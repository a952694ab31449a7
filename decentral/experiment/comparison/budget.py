"""Gives each compared method the same time, `budget_s`, over which its learning-rate schedule runs to its end.

An asynchronous method ends by the clock, and its schedule follows that. A method with rounds must end in the same round
at all nodes, so short pilot runs find how many of them fit.
"""

from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from math import ceil

from decentral.errors import DivergedError
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.scoring.evaluation import EvaluationCallback
from decentral.experiment.setup.preparation import PreparedRun
from decentral.experiment.training.loop import TrainingSchedule

EVALUATIONS = 20
FIRST_ROUNDS = 3
PILOT_SHARE = 0.25
"""Of the budget, about which a pilot lasts."""


@dataclass
class Budget:
    """The rounds that fit, by method, for all seeds.

    Args:
        run: performs a run and reports its evaluations.
        broadcast: called as broadcast(key, own); returns the text of node 0's process.
        is_steady: whether all periods take equally long, as in virtual time without random times.
    """

    run: Callable[[PreparedRun, EvaluationCallback], object]
    broadcast: Callable[[str, str], str] = lambda _key, own: own
    is_steady: bool = False

    def __post_init__(self) -> None:
        self._rounds: dict[str, int] = {}
        self._pilots = 0

    def fit(self, prepared: PreparedRun) -> PreparedRun:
        """Return the run as it spends the experiment's budget, if that has one; all ranks call this together."""
        experiment = prepared.experiment
        schedule = prepared.training_schedule
        if (budget_s := experiment.budget_s) is None:
            return prepared
        if prepared.is_asynchronous:
            times_s = [0.0]
            timed = replace(schedule, duration_s=budget_s, on_time=lambda now_s: times_s.__setitem__(0, now_s))
            return _follow(prepared, timed, lambda _: times_s[0] / budget_s)
        if (key := f"{prepared.label} {prepared.method.algorithm!r}") not in self._rounds:
            self._rounds[key] = self._count_rounds(prepared, budget_s)
        rounds = self._rounds[key]
        every = max(1, round(rounds * (experiment.evaluate_every_s or budget_s / EVALUATIONS) / budget_s))
        return _follow(prepared, replace(schedule, rounds=rounds, evaluate_every=every), lambda round: round / rounds)

    def _count_rounds(self, prepared: PreparedRun, budget_s: float) -> int:
        """Return the most rounds that fit; a message that follows the last one stands for the merge, and is extra."""
        most = prepared.experiment.rounds
        period = int(getattr(prepared.method.stepping_algorithm, "every", None) or 1)
        step_s = self._time_round(prepared, min((period - 1) // 2, FIRST_ROUNDS)) if period > 2 else 0.0
        if step_s and (alone := min(most, int(budget_s / step_s))) <= period:
            return max(alone, 1)
        half = period * ceil(FIRST_ROUNDS / period)
        round_s = self._time_round(prepared, half)
        longer = int(min(PILOT_SHARE * budget_s / round_s, most) / 2) // period * period
        if longer > half and not self.is_steady:
            round_s = self._time_round(prepared, longer)
        step_s = min(step_s, round_s) or round_s

        def predict_s(rounds: int) -> float:
            return rounds * step_s + (rounds - 1) // period * period * (round_s - step_s)

        return max(1, bisect_right(range(1, most + 1), budget_s * (1 + 1e-9), key=predict_s))

    def _time_round(self, prepared: PreparedRun, rounds: int) -> float:
        """Return the mean seconds of so many rounds, after as many in which an unsteady run warms up."""
        rows: list[Evaluation] = []
        still = replace(prepared.optimizer_factory, lr_factor=lambda _: 1e-6)  # so that no rate makes a pilot diverge
        schedule = TrainingSchedule(rounds if self.is_steady else 2 * rounds, rounds)
        pilot = replace(prepared.with_optimizer(still), training_schedule=schedule)
        with suppress(DivergedError):
            self.run(replace(pilot, diagnostics=frozenset()), rows.append)
        self._pilots += 1
        seconds = (rows[-1].seconds - rows[-2].seconds) / rounds if len(rows) > 1 else 0.0
        return max(float(self.broadcast(f"budget/{self._pilots}", repr(seconds))), 1e-9)


def _follow(prepared: PreparedRun, schedule: TrainingSchedule, find_share: Callable[[int], float]) -> PreparedRun:
    """Return the run with a new length; `find_share` returns the spent share of the budget in a round."""
    local = prepared.optimizer_factory
    rounds = prepared.experiment.rounds
    if (factor := local.lr_factor) is not None:
        local = replace(local, lr_factor=lambda round: factor(min(int(find_share(round) * rounds), rounds - 1)))
    return replace(prepared.with_optimizer(local), training_schedule=schedule)
