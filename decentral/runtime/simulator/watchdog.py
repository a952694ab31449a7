"""Watchdog for nodes that can never go on, or that wait while others make many steps."""

from collections.abc import Collection, Mapping
from typing import Any

from decentral.interface.peer import Computation, Effect, Poll, Receive
from decentral.runtime.drivers.lockstep import DeadlockError

MAX_NAMED_NODES = 5
"""Maximum number of nodes that an error names."""


class StarvationWatchdog:
    """Watchdog that raises an error if a node starves.

    Args:
        starving: steps that the others may make on average while a node makes none.
    """

    def __init__(self, nodes: int, starving: int) -> None:
        self._starving = starving
        self._made = 0  # steps of all nodes
        self._then = [0] * nodes  # how many that were at each node's last step
        self._falls = [0] * nodes  # how often each node has gone down since its last step

    def record_step(
        self, node: int, excused: Collection[int], at_s: float, waiting: Mapping[int, tuple[Effect[Any], float]]
    ) -> None:
        """Record a step of a node.

        Args:
            excused: nodes that need not make steps.
            waiting: what nodes wait for, and since when.

        Raises:
            DeadlockError: another node starves.
        """
        self._made += 1
        self._then[node] = self._made
        self._falls[node] = 0
        nodes = len(self._then)
        if self._made % nodes:
            return
        for other in excused:
            self._then[other] = self._made
        # A node in a gradient that will end only pauses, for however long.
        behind = min(sorted(waiting), key=self._then.__getitem__, default=node)
        if (others := self._made - self._then[behind]) > self._starving * max(nodes - 1, 1):
            why = describe_waiting([behind], waiting, ())
            raise DeadlockError(
                f"node {behind} is starving: by {at_s:g} s it made no step while the others made {others}: {why}; "
                "raise clock.starving if that is intended"
            )

    def record_outage(self, node: int, at_s: float) -> None:
        """Record an outage of a node that has steps to make.

        Raises:
            DeadlockError: the node goes down so often, without a step in between, that it will hardly make one.
        """
        self._falls[node] += 1
        if self._falls[node] > self._starving:
            raise DeadlockError(
                f"node {node} is starving: by {at_s:g} s it has gone down {self._falls[node]} times without a step in "
                "between; let it stay up for longer than it takes to come back and make a step"
            )


def describe_waiting(
    nodes: Collection[int], waiting: Mapping[int, tuple[Effect[Any], float]], down: Collection[int]
) -> str:
    """Describe what each node waits for, such as `node 3 waits for a push since 0.5 s`."""
    descriptions = []
    for node in [*nodes][:MAX_NAMED_NODES]:
        if node in down or node not in waiting:
            descriptions.append(f"node {node} is down for ever")
            continue
        effect, since_s = waiting[node]
        if isinstance(effect, Computation):
            descriptions.append(f"node {node} stands still for ever in a gradient that it began at {since_s:g} s")
        else:
            awaited = "push" if isinstance(effect, Poll) else "letter" if isinstance(effect, Receive) else "neighbor"
            descriptions.append(f"node {node} waits for a {awaited} since {since_s:g} s")
    return ", ".join(descriptions)
