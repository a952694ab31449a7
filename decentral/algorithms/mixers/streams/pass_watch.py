"""Warns if the processor, and not a link, lets streams average the model so seldom that nodes train nearly alone."""

import warnings
from dataclasses import dataclass

from decentral.errors import find_stack_level

LONG_PASS_STEPS = 20
"""Steps of a pass over the model from which on the user is warned; the method is made for 1.5 to 6."""
PERIOD_STEPS = 2 * LONG_PASS_STEPS
"""Steps over which a pass is measured."""


@dataclass(slots=True)
class PassWatch:
    """Counts a node's steps and averages for one period after another, until it has warned."""

    steps: int = 0
    held_back_steps: int = 0  # at which the processor's budget was used up
    fragments: int = 0  # that were averaged, in any stream
    has_warned: bool = False

    def count_step(self, fragments: int, *, is_held_back: bool) -> None:
        """Record a step, during which so many fragments were averaged."""
        if self.steps == PERIOD_STEPS:
            self.steps = self.held_back_steps = self.fragments = 0
        self.steps += 1
        self.held_back_steps += is_held_back
        self.fragments += fragments

    def warn_of_long_pass(self, node: int, model_fragments: int, budget: float) -> None:
        """Warn once, at the end of a period in which the budget has made passes long.

        Args:
            model_fragments: number of fragments of the whole model.
            budget: share of a core that the node's messages may take.
        """
        if self.has_warned or self.steps < PERIOD_STEPS or 2 * self.held_back_steps <= self.steps:
            return
        pass_steps = self.steps * model_fragments / max(self.fragments, 1)
        if pass_steps <= LONG_PASS_STEPS:
            return
        self.has_warned = True
        remedy = "raise `budget` if a core is free, or give" if budget < 1 else "give"
        warnings.warn(
            f"node {node} averages its model only once in {pass_steps:.0f} steps, so nodes train nearly alone; the "
            f"limit is not the link, but the {budget:g} of a processor core that messages may take; {remedy} the "
            "method a fixed `schedule`",
            stacklevel=find_stack_level(),
        )
