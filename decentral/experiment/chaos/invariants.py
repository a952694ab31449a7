"""What must hold after a run with faults."""

import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from decentral.experiment.checkpoint.store import METRICS_FILE
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.results.round_log import read_link_logs
from decentral.experiment.results.run_folder import read_metrics
from decentral.interface.algorithm import Algorithm
from decentral.runtime.transport.survival.edges import LinkRecord


def find_violations(run_folder: Path, logs: Path, algorithm: Algorithm, pids: Iterable[int]) -> list[str]:
    """Return a line for each invariant that does not hold after a run, whose ranks had these process ids."""
    members = sorted(int(path.stem.removeprefix("node-")) for path in run_folder.glob("models/node-*.safetensors"))
    tokens = getattr(algorithm, "tokens", None) if algorithm.passes_tokens else None
    return [
        *find_one_sided_exchanges(read_link_logs(logs)),
        *find_wrong_results(read_metrics(run_folder / METRICS_FILE), members, tokens),
        *find_left_processes(pids),
    ]


def find_one_sided_exchanges(records: Iterable[LinkRecord]) -> Iterator[str]:
    """Check that the two ends of each link have used the same exchanges, if both have kept their models.

    Then mixing has changed the sum of all models only by what failed nodes took with them. An exchange that was used
    twice, at one end only, or with another incarnation shows here.
    """
    ends = {(each.node, each.incarnation, each.neighbor, each.neighbor_incarnation): each for each in records}
    for own in ends.values():
        other = ends.get((own.neighbor, own.neighbor_incarnation, own.node, own.incarnation))
        if other is not None and own.keeps_state and other.keeps_state and own.exchanges > other.exchanges:
            yield f"node {own.node} used {own.exchanges} exchanges with node {other.node}, which used {other.exchanges}"


def find_wrong_results(rows: Sequence[Evaluation], members: Iterable[int], tokens: int | None) -> Iterator[str]:
    """Check the last evaluation.

    Args:
        members: nodes that have trained to the end.
        tokens: how many there must be; None if their number is not fixed.
    """
    if not rows:
        yield "nothing was evaluated"
        return
    last = rows[-1]
    if missing := [node for node in members if last.node_test_loss[node] is None]:
        yield f"nodes {', '.join(map(str, missing))} have trained to the end, and have no finite result"
    numbers = sorted(token.number for token in last.tokens or ())
    if tokens is not None and numbers != [*range(tokens)]:
        yield f"the run has ended with the tokens {numbers}; required: each of {tokens} once"


def find_left_processes(pids: Iterable[int]) -> Iterator[str]:
    """Check that no process is left of the ranks, each of which has led a process group."""
    for pid in pids:
        try:
            os.killpg(pid, 0)
        except (ProcessLookupError, PermissionError):
            continue
        yield f"process {pid}, or one that it has started, is left behind"
