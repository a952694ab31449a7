"""Gives each compared method the same training time, `budget_s`, and stretches its learning-rate schedule over it.

An asynchronous method ends by the clock, and its schedule follows the clock too. A method with rounds must end in the
same round at all nodes, so short pilot runs first measure how many rounds fit into the budget. Its time is thus only
predicted, and it takes at most the experiment's `rounds`, even if time is left. `compare.py` and `tuning.py` call
`Budget.fit` before each run.
"""

import json
from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from math import ceil

from decentral.errors import DivergedError
from decentral.experiment.loops.loop import TrainingSchedule
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.scoring.evaluation import EvaluationCallback

EVALUATIONS = 20
"""Number of evaluations within the budget, unless the experiment has `evaluate_every_s`."""
FIRST_ROUNDS = 3
"""Rounds that the first pilot run measures, before rounding up to whole periods."""
ROUNDS_AFTER_WARMUP = 24
"""Least rounds that a pilot run measures after a method's own warm-up; most short periods divide this number."""
PILOT_S = 1.0
"""Most time that a pilot run may measure, if that is within `PILOT_FRACTIONS` of the budget."""
PILOT_FRACTIONS = (0.05, 0.25)


class _PilotSchedule(TrainingSchedule):
    """The length of a pilot run, whose clock is read only after its first `evaluate_every` rounds and at its end."""

    def is_evaluation_due(self, round: int) -> bool:
        return round + 1 in (self.evaluate_every, self.rounds)


@dataclass
class Budget:
    """Fits runs into the experiment's `budget_s`. A method's number of rounds is measured once, for all seeds.

    Args:
        run: called as run(prepared, observe) for a pilot or a trial of tuning; passes each evaluation to `observe`.
        broadcast: called as broadcast(key, text) by all processes; returns the text of node 0's process.
        is_steady: whether all periods take equally long, as in virtual time without random times. Pilots then need no
            warm-up. A period is the `every` rounds from one of a method's messages to the next.
    """

    run: Callable[[PreparedRun, EvaluationCallback], object]
    broadcast: Callable[[str, str], str] = lambda _key, text: text
    is_steady: bool = False

    def __post_init__(self) -> None:
        self._rounds: dict[str, int] = {}
        self._pilots = 0

    def fit(
        self, prepared: PreparedRun, for_pilots: Callable[[PreparedRun], PreparedRun] = lambda run: run
    ) -> PreparedRun:
        """Return the run with the length that spends the budget, if there is one. All ranks call this together.

        Args:
            for_pilots: returns the same method's run at the seed at which its rounds are measured.
        """
        experiment = prepared.experiment
        budget_s = experiment.budget_s
        if budget_s is None:
            return prepared
        if prepared.is_asynchronous:
            return _end_by_clock(prepared, budget_s)
        key = f"{prepared.label} {prepared.method.algorithm!r}"
        if key not in self._rounds:
            self._rounds[key] = self._count_rounds(for_pilots(prepared), budget_s)
        rounds = self._rounds[key]
        evaluate_every_s = experiment.evaluate_every_s or budget_s / EVALUATIONS
        evaluate_every = max(1, round(rounds * evaluate_every_s / budget_s))
        schedule = replace(prepared.training_schedule, rounds=rounds, evaluate_every=evaluate_every)
        return _with_schedule(prepared, schedule, lambda round: round / rounds)

    def _count_rounds(self, prepared: PreparedRun, budget_s: float) -> int:
        """Return the largest number of rounds that fit into the budget, at most the experiment's `rounds`.

        A message right after the last round is not charged: it stands for the final merge, which is extra.
        """
        max_rounds = prepared.experiment.rounds
        warmup = prepared.algorithm.warmup_rounds
        if 0 < warmup < max_rounds:
            return self._count_rounds_with_warmup(prepared, budget_s, warmup)
        every = int(getattr(prepared.method.stepping_algorithm, "every", None) or 1)
        period = 1 if prepared.algorithm.passes_tokens else every  # a token takes its `every` steps within one round
        # A pilot that ends before the first message measures a step alone. If the period is too short for such a
        # pilot and its warm-up, `step_s` is 0 for now, and all rounds will count as equally long.
        steps = min((period - 1) // 2, FIRST_ROUNDS)
        step_s = self._time_round(prepared, steps, warmup=steps) if steps else 0.0
        if step_s:
            local_rounds = min(max_rounds, int(budget_s / step_s))
            if local_rounds <= period:
                return max(local_rounds, 1)
        # Pilots of whole periods measure the mean round, including its share of the messages.
        short_pilot = period * ceil(FIRST_ROUNDS / every)
        round_s = self._time_round(prepared, short_pilot, warmup=period)
        affordable_rounds = min(_choose_pilot_s(budget_s) / round_s, max_rounds)
        long_pilot = int(affordable_rounds / 2) // period * period
        if long_pilot > short_pilot and not self.is_steady:
            round_s = self._time_round(prepared, long_pilot, warmup=short_pilot)
        step_s = min(step_s, round_s) or round_s

        def predict_s(rounds: int) -> float:
            # A message costs what a whole period takes beyond its steps.
            messages = (rounds - 1) // period
            return rounds * step_s + messages * period * (round_s - step_s)

        return max(1, bisect_right(range(1, max_rounds + 1), budget_s * (1 + 1e-9), key=predict_s))

    def _count_rounds_with_warmup(self, prepared: PreparedRun, budget_s: float, warmup: int) -> int:
        """Do as `_count_rounds` for a method whose first `warmup` rounds take another time than the later ones."""
        max_rounds = prepared.experiment.rounds
        first_round_s = self._time_round(prepared, FIRST_ROUNDS, warmup=FIRST_ROUNDS)
        affordable_rounds = int(_choose_pilot_s(budget_s) / first_round_s)
        later_rounds = min(max(ROUNDS_AFTER_WARMUP, affordable_rounds), max_rounds - warmup)
        seconds = self._run_pilot(prepared, _PilotSchedule(warmup + later_rounds, warmup))
        if len(seconds) < 3:  # it has diverged
            return max_rounds
        warmup_s = seconds[1]
        if warmup_s >= budget_s:
            return max(1, int(warmup * budget_s / warmup_s))
        round_s = max((seconds[-1] - warmup_s) / later_rounds, 1e-9)
        return min(warmup + int((budget_s * (1 + 1e-9) - warmup_s) / round_s), max_rounds)

    def _time_round(self, prepared: PreparedRun, rounds: int, warmup: int) -> float:
        """Run a pilot, and return the mean seconds of a round, the same at all ranks.

        The pilot measures `rounds` rounds. Unless the budget `is_steady`, it first takes `warmup` rounds.
        """
        schedule = _PilotSchedule(rounds, rounds) if self.is_steady else _PilotSchedule(warmup + rounds, warmup)
        seconds = self._run_pilot(prepared, schedule)
        return max((seconds[-1] - seconds[-2]) / rounds if len(seconds) > 1 else 0.0, 1e-9)

    def _run_pilot(self, prepared: PreparedRun, schedule: TrainingSchedule) -> list[float]:
        """Run a pilot, and return the seconds at its evaluations, the same at all ranks."""
        rows: list[Evaluation] = []
        # The learning rate is tiny, so that the rate under test cannot make the pilot diverge.
        optimizer_factory = replace(prepared.optimizer_factory, lr_factor=lambda _: 1e-6)
        pilot = replace(prepared.with_optimizer(optimizer_factory), training_schedule=schedule)
        # Without a budget and a target, a run does not time a final average.
        experiment = pilot.experiment.model_copy(update={"budget_s": None, "target": None})
        with suppress(DivergedError):
            self.run(replace(pilot, experiment=experiment, diagnostics=frozenset()), rows.append)
        self._pilots += 1
        seconds: list[float] = json.loads(
            self.broadcast(f"budget/{self._pilots}", json.dumps([row.seconds for row in rows]))
        )
        return seconds


def _choose_pilot_s(budget_s: float) -> float:
    """Return how long the longest pilot run may last: long enough to average out noise, but short beside the budget."""
    least, most = PILOT_FRACTIONS
    return min(max(PILOT_S, least * budget_s), most * budget_s)


def _end_by_clock(prepared: PreparedRun, budget_s: float) -> PreparedRun:
    """Return an asynchronous run that lasts `budget_s`, and whose learning rate follows the elapsed time."""
    elapsed_s = 0.0

    def record_time(now_s: float) -> None:
        nonlocal elapsed_s
        elapsed_s = now_s

    schedule = replace(prepared.training_schedule, duration_s=budget_s, on_time=record_time)
    return _with_schedule(prepared, schedule, lambda _: elapsed_s / budget_s)


def _with_schedule(
    prepared: PreparedRun, schedule: TrainingSchedule, spent_share: Callable[[int], float]
) -> PreparedRun:
    """Return the run with a new length, over which the experiment's learning-rate schedule is stretched.

    Args:
        spent_share: called with a round; returns the share of the budget that is spent by then.
    """
    factory = prepared.optimizer_factory
    rounds = prepared.experiment.rounds
    lr_factor = factory.lr_factor
    if lr_factor is not None:

        def stretched_factor(round: int) -> float:
            original_round = min(int(spent_share(round) * rounds), rounds - 1)
            return lr_factor(original_round)

        factory = replace(factory, lr_factor=stretched_factor)
    return replace(prepared.with_optimizer(factory), training_schedule=schedule)
