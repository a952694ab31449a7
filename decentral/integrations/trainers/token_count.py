"""Counts the tokens of all ranks in a step, by which the Trainer of transformers divides the sum of a rank's losses.

If each rank divided by its own count, the tokens of short samples would weigh more than those of long ones. Ranks that
take each step together add up their counts, as under DDP. Other ranks cannot wait for each other, so they use the mean
count of recent steps, which gives all tokens the same weight too.
"""

from contextlib import suppress
from statistics import fmean

from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.runtime.transport.store.errors import StoreError

WINDOW = 64
"""About so many steps make up a running mean. Nodes exchange their means as often, and at each power of two."""
_BOARD = "token counts"
_CALL = "the count of a step's tokens"


class TokenCount:
    """The count for one training of a wrapped model. The ranks of a node make the same calls."""

    def __init__(self, wrapped: WrappedModel) -> None:
        self._world = wrapped.world
        self._driver = wrapped.driver
        self._is_exact = not (wrapped.replica.has_own_pace or wrapped.world.transport.survive)
        self._steps = 0
        self._own_mean = 0.0
        self._other_means: dict[int, float] = {}  # by node

    def compute_mean(self, own_count: float) -> float:
        """Return the mean count of a rank in this step, given this rank's count."""
        count = fmean(self._world.ranks.agree(_CALL, own_count)[0])
        if self._is_exact:
            return fmean(row[0] for row in self._driver.gather({self._world.rank: [count]}))
        self._steps += 1
        self._own_mean += (count - self._own_mean) / min(self._steps, WINDOW)
        if self._steps.bit_count() == 1 or self._steps % WINDOW == 0:
            self._exchange_means()
        # The node's ranks may have read the other nodes' means at different times.
        return self._world.ranks.max(_CALL, fmean([self._own_mean, *self._other_means.values()]))

    def _exchange_means(self) -> None:
        coordination = self._driver.coordination
        others = [node for node in range(self._world.size) if node != self._world.rank]
        with suppress(StoreError):  # the store is gone
            coordination.post(_BOARD, self._own_mean)
            self._other_means = coordination.read_posts(_BOARD, others)
