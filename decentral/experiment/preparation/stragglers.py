"""Applies an experiment's `stragglers`, the nodes that are slowed down on purpose.

A real process is slowed by a `Straggler`, or by a limit on its share of a core. In a simulated run, the stragglers
become part of the clock.
"""

from collections.abc import Sequence

from decentral.config import Experiment
from decentral.config.clock import SlowTime
from decentral.errors import ConfigError
from decentral.experiment.preparation.gradient_times import build_intervals, compute_slowdown
from decentral.runtime.cpu_share import create_cgroup
from decentral.runtime.simulator import Slowdowns
from decentral.runtime.stragglers import Straggler


def build_straggler(experiment: Experiment, node: int, seed: int) -> Straggler | None:
    """Build the straggler that slows down one node of real processes; None if the node is not slowed down.

    The entries of all nodes are checked, not only the entries of `node`.

    Raises:
        ConfigError: an entry names a node that does not exist, or would make a node stand still for ever.
    """
    slowdowns = []
    least_s = experiment.least_gradient_s
    for index, entry in enumerate(experiment.stragglers):
        at = entry.path or ("stragglers", index)
        intervals = build_intervals(entry, experiment.nodes, seed, at)
        slowdown = compute_slowdown(entry, at)
        if entry.cpu is not None:  # enforced by the operating system
            continue
        if entry.slowdown is None and entry.until_s is None and entry.every_s is None:
            problem = "would pause forever; give it slowdown, until_s, or every_s and lasting_s"
            raise ConfigError(f"node {entry.node} {problem}", at)
        if entry.node == node:
            slowdowns.append(Slowdowns(intervals, slowdown))
    return Straggler(slowdowns, least_s or 0.0) if slowdowns or least_s else None


def find_cpu_share(stragglers: Sequence[SlowTime], node: int) -> float | None:
    """Return the share of one core that a real process's node gets; None if it is not limited."""
    return min((entry.cpu for entry in stragglers if entry.node == node and entry.cpu is not None), default=None)


def check_cpu_limits(stragglers: Sequence[SlowTime]) -> None:
    """Raise MissingEnvironmentError if this machine cannot limit a process to the requested share of a core."""
    for share in {entry.cpu for entry in stragglers if entry.cpu is not None}:
        with create_cgroup(share):
            pass
