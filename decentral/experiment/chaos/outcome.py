"""What faults cost a run: pauses of the other nodes, time until a node is back, and the share of useful steps."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel

from decentral.experiment.chaos.faults import Fault
from decentral.experiment.results.round_log import read_round_log

OUTCOME_FILE = "chaos.json"
_SIGNAL_S = 0.1
"""Seconds that a signal may take to act. A round that a process begins within them does not count as its return."""


class FaultCost(Fault):
    """A fault, and what followed; times are in seconds since the first round."""

    pause_s: float | None
    """Longest time between two rounds of another node during the fault."""
    back_s: float | None
    """Seconds until the node began a round again; None if it did not."""


class ChaosOutcome(BaseModel):
    """A run with faults."""

    exit_code: int
    nodes: int
    seconds: float
    """From the first round to the last."""
    step_s: float
    """Median seconds of a step."""
    goodput: float
    """Steps that the nodes have made, over those that they would have made without a pause."""
    faults: list[FaultCost]
    violations: list[str] = []
    """Invariants that do not hold."""


def measure_outcome(folder: Path, nodes: int, faults: Sequence[Fault], exit_code: int) -> ChaosOutcome:
    """Compute what the faults have cost a run that has ended, from the nodes' round logs in its folder."""
    round_starts = [read_round_log(folder, node)[1] for node in range(nodes)]  # by node, when each round began
    all_starts = np.sort(np.concatenate(round_starts))
    if len(all_starts) < 2:
        return ChaosOutcome(exit_code=exit_code, nodes=nodes, seconds=0, step_s=0, goodput=0, faults=[])
    start_s = float(all_starts[0])
    seconds = float(all_starts[-1] - all_starts[0])
    step_s = float(np.median(np.concatenate([np.diff(times) for times in round_starts if len(times) > 1])))
    costs = [
        FaultCost(
            kind=fault.kind,
            node=fault.node,
            at_s=fault.at_s - start_s,
            until_s=None if fault.until_s is None else fault.until_s - start_s,
            pause_s=_find_longest_pause(round_starts, fault, faults),
            back_s=_find_return(round_starts[fault.node], fault),
        )
        for fault in faults
    ]
    goodput = len(all_starts) * step_s / (nodes * (seconds + step_s))
    return ChaosOutcome(
        exit_code=exit_code, nodes=nodes, seconds=seconds, step_s=step_s, goodput=min(goodput, 1.0), faults=costs
    )


def _find_longest_pause(
    round_starts: Sequence[NDArray[np.float64]], fault: Fault, faults: Sequence[Fault]
) -> float | None:
    """Return the longest time between two rounds of any node right after `fault`; None if no round followed.

    A node's pause does not count if that node had a fault itself at the time.
    """
    pauses = []
    for node, times in enumerate(round_starts):
        node_faults = [other for other in faults if other.node == node]
        first_after = int(np.searchsorted(times, fault.at_s))
        # A delay travels one edge in each round, so it reaches every node within as many rounds as there are nodes.
        for i in range(max(first_after, 1), min(first_after + len(round_starts), len(times))):
            if not any(_overlaps(other, times[i - 1], times[i]) for other in node_faults):
                pauses.append(float(times[i] - times[i - 1]))
    return max(pauses, default=None)


def _overlaps(fault: Fault, from_s: float, to_s: float) -> bool:
    """Return whether a fault acted at any time between `from_s` and `to_s`."""
    ended_s = (fault.until_s or fault.at_s) + _SIGNAL_S
    return fault.at_s <= to_s and ended_s >= from_s


def _find_return(round_starts: NDArray[np.float64], fault: Fault) -> float | None:
    """Return the seconds from a kill, or from the end of a freeze, to the node's next round; None if it had none."""
    over_s = fault.at_s + _SIGNAL_S if fault.until_s is None else fault.until_s
    later = round_starts[round_starts > over_s]
    return float(later[0] - (fault.until_s or fault.at_s)) if len(later) else None
