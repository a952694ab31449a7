"""Handles passes of `optimizer.steps` that end without `optimizer.step()`, as after a bad minibatch.

A pass is one run of the loop's body. The neighbors still wait for this node's messages, so `StepLoop` calls
`take_step` after such a pass. That answers the round's next request for a gradient without one. If the round asks for
further gradients, later passes give them.
"""

import warnings
from collections.abc import Callable, Mapping

from decentral.errors import ConfigError, Notice, find_stack_level
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.runtime.launch.world import World


class SkippedPasses:
    """Takes the step that a pass of `optimizer.steps` has left out, for one wrapped optimizer.

    Args:
        watcher: that of this optimizer.
        list_watchers: returns the watchers of all wrapped optimizers of this rank, by the number of their model.

    Attributes:
        is_expected: whether the pass under way is skipped by decentral itself, for lack of a batch.
    """

    def __init__(self, world: World, watcher: Watcher, list_watchers: Callable[[], Mapping[int, Watcher]]) -> None:
        self._world = world
        self._watcher = watcher
        self._list_watchers = list_watchers
        self._steps_before: dict[int, int] = {}  # each model's `optimizer_steps` before this loop, by its number
        self._has_warned = False
        self.is_expected = False

    def begin_loop(self) -> None:
        """Note how often each wrapped optimizer has been stepped so far. Call this when a loop begins."""
        self._steps_before = {number: other.optimizer_steps for number, other in self._list_watchers().items()}

    def take_step(self) -> None:
        """Take the step of a skipped pass, without a gradient of this node; warn the first time.

        Raises:
            ConfigError: since it began, the loop has also stepped a second wrapped optimizer whose method is
                synchronous. The pass may have skipped that step too, and the other nodes would wait for it.
        """
        for number, other in self._list_watchers().items():
            is_stepped_too = other is not self._watcher and other.optimizer_steps > self._steps_before.get(number, 0)
            if is_stepped_too and not other.replica.is_asynchronous and self._world.size > 1:
                raise ConfigError(
                    "found an iteration of `optimizer.steps` without optimizer.step() in a loop that steps a second "
                    "wrapped optimizer, so other ranks would wait for that optimizer's step; draw another minibatch in "
                    "the iteration"
                )
        is_expected = self.is_expected
        self.is_expected = False
        if not (self._has_warned or is_expected):
            self._has_warned = True
            warnings.warn(
                f"node {self._world.rank} finished an iteration of `optimizer.steps` without optimizer.step(), so it "
                "takes part in that step without a gradient; to accumulate gradients, loop within one iteration",
                Notice,
                stacklevel=find_stack_level(),
            )
        # If the node has several ranks, they average their gradients in each step, so this rank must take part.
        self._watcher.gradients.finish(is_skipped=True)
        self._watcher.skip_gradient()
        self._watcher.gradients.end_step()
