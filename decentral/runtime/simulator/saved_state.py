"""What a checkpoint holds of virtual time, between two segments of an asynchronous run.

Random generators are not saved. The counts of their draws are, and `VirtualTime.restore_state` repeats the draws.
"""

from dataclasses import dataclass

from decentral.runtime.simulator.lines import SimulatedLine


@dataclass(frozen=True)
class SimulatedLinkState:
    """The saved state of one direction of a link."""

    sent: int  # transfers so far
    numbers: int  # sequence numbers given out so far; the transfer of a model to a returning node has none
    free_s: float  # when the link is free for the next message
    draws: int  # random numbers drawn so far to decide which messages are lost


@dataclass(frozen=True)
class SimulatedNodeState:
    """The saved state of a node and its outgoing links."""

    gradients: int  # begun so far
    links: dict[int, SimulatedLinkState]  # by receiver
    up_s: float  # when its connection can send the next message
    down_s: float  # when its connection has received the last message
    is_down: bool
    logged: int  # bytes in the event log, the same at all nodes
    lines: tuple[SimulatedLine, SimulatedLine] | None = None  # outgoing and incoming; only with `clock.rates`
    segments: list[SimulatedLine] | None = None  # at node 0, all edges and uplinks of a graph that is the network
