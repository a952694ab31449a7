"""Measures how many steps a pass over the model takes, finds what limits it, and warns if that is the processor.

In a pass, asynchronous streams exchange every fragment once. `decentral.stats` shows the result.
"""

import warnings
from dataclasses import dataclass
from typing import Literal

from decentral.errors import find_stack_level

LONG_PASS_STEPS = 20
"""The user is warned if a pass takes more steps than this. The method is made for passes of 2 to 5 steps."""
MEMORY_STEPS = 2 * LONG_PASS_STEPS
"""Steps over which a pass is measured; earlier ones count less and less."""
Limit = Literal["link", "latency", "processor"]
LIMITS: tuple[Limit, ...] = ("link", "latency", "processor")


def is_too_slow(step_bytes: float, numbers: int) -> bool:
    """Whether a line that carries `step_bytes` in a step makes passes long even in 2 bits, whatever the processor."""
    return step_bytes * LONG_PASS_STEPS / 2 < numbers / 4


@dataclass(slots=True)
class PassWatch:
    """Moving averages of how fast a node's streams get through the model. Call `count_step` after each step."""

    steps: int = 0
    passes: float = 0.0  # passes a step, averaged over the node's streams
    held_back: float = 0.0  # share of the steps in which a member's processor allowed no more exchanges
    has_warned: bool = False

    def count_step(self, passes: float, *, is_held_back: bool) -> None:
        """Record a step during which the node's streams made `passes` passes on average, usually less than one."""
        self.steps += 1
        weight = 1 / min(self.steps, MEMORY_STEPS / 2)
        self.passes += weight * (passes - self.passes)
        self.held_back += weight * (float(is_held_back) - self.held_back)

    @property
    def pass_steps(self) -> float:
        """The steps that a pass takes; before the first average, the steps so far."""
        return 1 / self.passes if self.passes else float(self.steps)

    def find_limit(self, least_steps: float, latency_steps: float) -> Limit | None:
        """Return what keeps a pass from being shorter; None if it is about as short as the method allows.

        Args:
            least_steps: the steps of a pass if nothing limits it.
            latency_steps: the steps of a pass if links had their present round trips, but an infinite rate.
        """
        if self.pass_steps <= 1.5 * least_steps:
            return None
        if self.held_back > 0.5:
            return "processor"
        return "latency" if 2 * latency_steps > self.pass_steps else "link"

    def warn_of_long_pass(self, node: int, budget: float) -> None:
        """Warn, once in a run, if passes are long for lack of processor time. The text quotes the option `budget`."""
        if self.has_warned or self.steps < MEMORY_STEPS or self.held_back <= 0.5 or self.pass_steps <= LONG_PASS_STEPS:
            return
        self.has_warned = True
        remedy = f", or raise `budget` above {budget:g}" if budget < 1 else ""
        warnings.warn(
            f"node {node} averages its model only once in {self.pass_steps:.0f} steps, so nodes train nearly alone; "
            f"the bottleneck is the CPU, not the network; leave each rank a core that does not train{remedy}",
            stacklevel=find_stack_level(),
        )
