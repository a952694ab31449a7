"""A clock for real ranks that does not depend on the machine, so that `schedule: auto` makes a known choice."""

from typing import Any

from decentral.interface.peer import Collect, Effect, Now
from decentral.runtime.node import Node, Perform


def slow_down_links(node: Node, wait_s: float) -> None:
    """Give a node a clock by which a round takes half a second, and `wait_s` more for each `Collect`."""
    waits_s = []

    def answer(perform: Perform, effect: Effect[Any]) -> object:
        if isinstance(effect, Now):
            return node.round / 2 + sum(waits_s)
        if isinstance(effect, Collect):
            waits_s.append(wait_s)
        return perform(effect)

    node.register_effect_hook(answer)
