"""Checks the invariants that must hold after a run with injected faults, for `decentral chaos`.

Each check yields one line of text for each violation.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from decentral.experiment.checkpoint.store import METRICS_FILE
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.results.round_log import read_link_logs
from decentral.experiment.results.run_folder import read_metrics
from decentral.interface.algorithm import Algorithm
from decentral.runtime.survival.protocol.edges import LinkRecord


def find_violations(run_folder: Path, logs: Path, algorithm: Algorithm, pids: Iterable[int]) -> list[str]:
    """Return a line for each invariant that a finished run has violated.

    Args:
        logs: the folder in which the ranks have logged how they used their links.
        pids: the process ids that the run's ranks had.
    """
    members = sorted(int(path.stem.removeprefix("node-")) for path in run_folder.glob("models/node-*.safetensors"))
    tokens = getattr(algorithm, "tokens", None) if algorithm.passes_tokens else None
    return [
        *find_one_sided_exchanges(read_link_logs(logs)),
        *find_wrong_results(read_metrics(run_folder / METRICS_FILE), members, tokens),
        *find_left_processes(pids),
    ]


def find_one_sided_exchanges(records: Iterable[LinkRecord]) -> Iterator[str]:
    """Yield a line for each link whose two ends used different numbers of exchanges, if both kept their models.

    Each end of a link logs a record when it drops the link. The link is not checked if only one end has a record, or if
    one of its nodes was left out and has to take a neighbor's model.

    If all numbers agree, mixing has changed the sum of all models only by what failed nodes took with them. The check
    finds an exchange that was used twice, at one end only, or with another incarnation (another life of a rank).
    """
    ends = {(end.node, end.incarnation, end.neighbor, end.neighbor_incarnation): end for end in records}
    for end in ends.values():
        other = ends.get((end.neighbor, end.neighbor_incarnation, end.node, end.incarnation))
        if other is not None and end.keeps_state and other.keeps_state and end.exchanges > other.exchanges:
            yield f"node {end.node} used {end.exchanges} exchanges with node {other.node}, which used {other.exchanges}"


def find_wrong_results(rows: Sequence[Evaluation], members: Iterable[int], tokens: int | None) -> Iterator[str]:
    """Yield a line if the last evaluation is missing, lacks a member's result, or has the wrong tokens.

    Args:
        members: nodes that have trained to the end.
        tokens: how many tokens (models that walk the graph) must exist; None if their number is not fixed.
    """
    if not rows:
        yield "nothing was evaluated"
        return
    last = rows[-1]
    if missing := [node for node in members if last.node_test_loss[node] is None]:
        yield f"nodes {', '.join(map(str, missing))} finished training without a finite result"
    numbers = sorted(token.number for token in last.tokens or ())
    if tokens is not None and numbers != list(range(tokens)):
        yield f"the run ended with the tokens {numbers}; required: each of the {tokens} tokens exactly once"


def find_left_processes(pids: Iterable[int]) -> Iterator[str]:
    """Yield a line for each rank whose process group still has a process. Each rank led a group of its own."""
    for pid in pids:
        try:
            os.killpg(pid, 0)  # signal 0 only tests whether the group exists
        except (ProcessLookupError, PermissionError):
            continue
        yield f"process {pid}, or one of its children, is still running"
