"""A method with all its settings, and the cheapest runs that tell what it learns and how fast it steps."""

from dataclasses import dataclass, field, replace
from typing import Any

from decentral.algorithms.streaming.pace_choice import WARMUP_STEPS
from launch.benchmarks.line_speeds.runs import BATCH_SIZE, NODES, STEP_S, STEPS, Settings, measure


@dataclass(frozen=True)
class Contender:
    """A method with rounds. It learns the same on every line, so one run gives its loss, and a few rounds its times.

    Args:
        recipe: changes of the optimizer.
        steps: minibatches of each node.
    """

    algorithm: Settings
    topology: Any = "complete"
    recipe: Settings = field(default_factory=dict)
    steps: int = STEPS

    def measure_loss(self, ratio: float, seed: int) -> float:
        """Return the test loss of a finished run, where a model takes `ratio` steps over a line."""
        return measure(algorithm=self.algorithm, topology=self.topology, recipe=self.recipe, seed=seed)["loss"]

    def measure_share(self, ratio: float) -> float:
        """Return the share of a plain loop's steps."""
        schedule = self.algorithm.get("schedule", {})
        period = self.algorithm.get("every", schedule.get("pass_steps", 1))
        delay = self.algorithm.get("overlap", schedule.get("delay", 0))
        periods = 1 + (schedule.get("warmup", 0) + delay + 1) // period
        return self._time(ratio, 2 * periods * period + 1)["share"]

    def _time(self, ratio: float, rounds: int) -> dict[str, Any]:
        return measure(algorithm=self.algorithm, topology=self.topology, rounds=rounds, ratio=ratio)

    def resolve(self, ratio: float) -> "Contender":
        """Return the method that is measured: for `schedule: auto`, the fixed schedule that repeats its run."""
        if self.algorithm.get("schedule") != "auto":
            return self
        return replace(self, algorithm=self.algorithm | {"schedule": self._time(ratio, WARMUP_STEPS + 1)["schedule"]})


class Centralized(Contender):
    """DDP, also with PowerSGD, which is linear: it learns as one node does with the samples of all."""

    def measure_loss(self, ratio: float, seed: int) -> float:
        every = self.algorithm.get("every", 1)
        return self._train_one_node(NODES * every, self.steps // every, seed)

    def _train_one_node(self, minibatches: int, rounds: int, seed: int) -> float:
        algorithm = {key: value for key, value in self.algorithm.items() if key != "every"}
        size = {"nodes": 1, "batch_size": minibatches * BATCH_SIZE, "rounds": rounds}
        return measure(algorithm=algorithm, topology=self.topology, recipe=self.recipe, **size, seed=seed)["loss"]


class Alone(Centralized):
    """One node without the others."""

    def measure_loss(self, ratio: float, seed: int) -> float:
        every = self.algorithm["every"]
        return self._train_one_node(every, self.steps // every, seed)

    def measure_share(self, ratio: float) -> float:
        return 1.0


class Asynchronous(Contender):
    """A method without rounds, which trains for the time of its steps. What it learns depends on the line."""

    def measure_loss(self, ratio: float, seed: int) -> float:
        length = dict.fromkeys(["duration_s", "evaluate_every_s"], self.steps * STEP_S)
        return measure(algorithm=self.algorithm, topology=self.topology, **length, ratio=ratio, seed=seed)["loss"]

    def measure_share(self, ratio: float) -> float:
        return 1.0
