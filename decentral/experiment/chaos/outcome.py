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
"""Seconds in which a process may still begin a round that is of no use, after a signal."""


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
    """Read the nodes' logs of a run that has ended."""
    begun = [read_round_log(folder, node)[1] for node in range(nodes)]
    whole = np.sort(np.concatenate(begun))
    if len(whole) < 2:
        return ChaosOutcome(exit_code=exit_code, nodes=nodes, seconds=0, step_s=0, goodput=0, faults=[])
    start_s = float(whole[0])
    seconds = float(whole[-1] - whole[0])
    step_s = float(np.median(np.concatenate([np.diff(times) for times in begun if len(times) > 1])))
    costs = [
        FaultCost(
            kind=fault.kind,
            node=fault.node,
            at_s=fault.at_s - start_s,
            until_s=None if fault.until_s is None else fault.until_s - start_s,
            pause_s=_longest_pause(begun, fault, faults),
            back_s=_find_return(begun[fault.node], fault),
        )
        for fault in faults
    ]
    goodput = len(whole) * step_s / (nodes * (seconds + step_s))
    return ChaosOutcome(
        exit_code=exit_code, nodes=nodes, seconds=seconds, step_s=step_s, goodput=min(goodput, 1.0), faults=costs
    )


def _longest_pause(begun: Sequence[NDArray[np.float64]], fault: Fault, faults: Sequence[Fault]) -> float | None:
    """Return the longest time from one round to the next of a node without a fault of its own, right after a fault."""
    pauses = []
    for node, times in enumerate(begun):
        after = int(np.searchsorted(times, fault.at_s))
        for i in range(after, after + len(begun)):  # a delay travels one edge in each round
            if 0 < i < len(times) and not any(
                other.node == node
                and other.at_s <= times[i]
                and (other.until_s or other.at_s) + _SIGNAL_S >= times[i - 1]
                for other in faults
            ):
                pauses.append(float(times[i] - times[i - 1]))
    return max(pauses, default=None)


def _find_return(begun: NDArray[np.float64], fault: Fault) -> float | None:
    """Return the seconds from a fault, or its end, to the node's next round."""
    over_s = fault.at_s + _SIGNAL_S if fault.until_s is None else fault.until_s
    later = begun[begun > over_s]
    return float(later[0] - (fault.until_s or fault.at_s)) if len(later) else None
