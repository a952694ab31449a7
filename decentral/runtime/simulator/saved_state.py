"""Simulator's state of a node between two segments of an asynchronous run: counts, from which all draws follow."""

from dataclasses import dataclass

from decentral.runtime.simulator.lines import SimulatedLine


@dataclass(frozen=True)
class SimulatedLinkState:
    """One direction of a link."""

    sent: int  # transfers so far
    numbers: int  # messages numbered so far
    free_s: float  # when it is free for the next message
    draws: int  # random numbers that decided over losses


@dataclass(frozen=True)
class SimulatedNodeState:
    """A node and its outgoing links."""

    gradients: int  # begun so far
    links: dict[int, SimulatedLinkState]  # by receiver
    up_s: float  # when its connection can send the next message
    down_s: float  # when its connection has received the last one
    is_down: bool
    logged: int  # length of the event log
    lines: tuple[SimulatedLine, SimulatedLine] | None = None  # outgoing and incoming, with a matrix of rates
