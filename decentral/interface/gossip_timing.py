"""The timing of a gossip method with rounds, and the setting with which it would not wait for slow links."""

from math import ceil
from typing import NamedTuple


class GossipTiming(NamedTuple):
    """When a method's messages travel.

    Attributes:
        period: steps from one mixing to the next.
        overlap: steps during which an exchange travels.
        most_overlap: the most of those that the method's options allow with this period.
    """

    period: int
    overlap: int
    most_overlap: int

    def advise(self, waited_steps: float, survives: bool) -> str:
        """Name the smallest change that ends a wait of so many steps in each period."""
        steps = self.overlap + waited_steps
        found = f"an exchange takes {steps:.1f} steps"
        if steps <= 1 <= self.most_overlap:
            return f"{found}, so `order: adapt-while-communicate` would overlap it with the gradient computation"
        if steps <= self.most_overlap and not survives:
            return f"{found}, so `overlap: {ceil(steps)}` would overlap it with the local steps"
        method = "streaming" if survives else "{name: streaming, schedule: auto}"
        return f"{found}; `algorithm: {method}` with `topology: auto` would adapt its messages to the links"
