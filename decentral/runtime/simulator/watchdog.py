"""Detection and description of simulated nodes that can never go on, or that starve while the others make steps."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from decentral.interface.peer import Computation, Effect, Poll, Receive
from decentral.runtime.drivers.lockstep import MAX_NAMED_NODES, DeadlockError


@dataclass(slots=True)
class Waiting:
    """The effect for whose answer a node waits, and the time at which the wait began."""

    effect: Effect[Any]
    since_s: float


class StarvationWatchdog:
    """Ends an asynchronous simulation with an error if a node starves: it makes no step while the others make many.

    Args:
        starving: steps that each other node may make on average while a node makes none. Also how often a node may go
            down between two of its steps.
    """

    def __init__(self, nodes: int, starving: int) -> None:
        self._starving = starving
        self._total_steps = 0  # of all nodes
        self._total_at_last_step = [0] * nodes  # by node, `_total_steps` when the node last made a step
        self._outages_since_step = [0] * nodes

    def record_step(self, node: int, idle_nodes: Collection[int], at_s: float, waiting: Mapping[int, Waiting]) -> None:
        """Record a step of a node, and look for a starving node once in every `nodes` steps.

        Args:
            idle_nodes: nodes that need not make steps, since they are down or have made all of theirs.
            waiting: by node, what it waits for.

        Raises:
            DeadlockError: another node starves.
        """
        self._total_steps += 1
        self._total_at_last_step[node] = self._total_steps
        self._outages_since_step[node] = 0
        nodes = len(self._total_at_last_step)
        if self._total_steps % nodes:
            return
        for idle_node in idle_nodes:
            self._total_at_last_step[idle_node] = self._total_steps
        # Only waiting nodes count: a node in a gradient that will end only pauses, for however long.
        last_node = min(sorted(waiting), key=self._total_at_last_step.__getitem__, default=node)
        steps_of_others = self._total_steps - self._total_at_last_step[last_node]
        if steps_of_others > self._starving * max(nodes - 1, 1):
            reason = describe_waiting([last_node], waiting, ())
            raise DeadlockError(
                f"node {last_node} is starving: by {at_s:g} s it made no step while the others made {steps_of_others}: "
                f"{reason}; raise clock.starving if that is intended"
            )

    def record_outage(self, node: int, at_s: float) -> None:
        """Record that a node goes down while it has steps to make.

        Raises:
            DeadlockError: the node goes down so often without a step in between that it will hardly ever make a step.
        """
        self._outages_since_step[node] += 1
        outages = self._outages_since_step[node]
        if outages > self._starving:
            raise DeadlockError(
                f"node {node} is starving: by {at_s:g} s it has gone down {outages} times without a step in between; "
                "let it stay up long enough to rejoin and take a step"
            )


def describe_waiting(nodes: Collection[int], waiting: Mapping[int, Waiting], down: Collection[int]) -> str:
    """Describe what the first few of `nodes` wait for, such as `node 3 waits for a push since 0.5 s`."""
    descriptions = []
    for node in [*nodes][:MAX_NAMED_NODES]:
        if node in down or node not in waiting:
            descriptions.append(f"node {node} is down forever")
        else:
            descriptions.append(f"node {node} {_describe_wait(waiting[node])}")
    return ", ".join(descriptions)


def _describe_wait(wait: Waiting) -> str:
    match wait.effect:
        case Computation():
            return f"stalls forever in a gradient computation that it began at {wait.since_s:g} s"
        case Poll():
            awaited = "push"
        case Receive():
            awaited = "message"
        case _:
            awaited = "neighbor"
    return f"waits for a {awaited} since {wait.since_s:g} s"
