"""Stragglers of an experiment: in real processes, and in the virtual time of simulated ones."""

from collections.abc import Sequence

from decentral.config import Clock, Experiment
from decentral.config.clock import SlowTime
from decentral.errors import ConfigError
from decentral.experiment.setup.gradient_times import build_intervals, compute_slowdown
from decentral.runtime.cpu_share import create_cgroup
from decentral.runtime.simulator import Slowdowns
from decentral.runtime.stragglers import Straggler


def build_straggler(experiment: Experiment, node: int, seed: int) -> Straggler | None:
    """Build the straggler that slows down one node of real processes; None if the node is not slowed down.

    Raises:
        ConfigError: there is no such node, or it would stand still for ever.
    """
    slowdowns = []
    least_s = experiment.least_gradient_s
    for index, each in enumerate(experiment.stragglers):
        at = each.path or ("stragglers", index)
        intervals = build_intervals(each, experiment.nodes, seed, at)
        slowdown = compute_slowdown(each, at)
        if each.cpu is not None:  # enforced by the operating system
            continue
        if each.slowdown is None and each.until_s is None and each.every_s is None:
            problem = "stands still for ever; give it slowdown, until_s, or every_s and lasting_s"
            raise ConfigError(f"node {each.node} {problem}", at)
        if each.node == node:
            slowdowns.append(Slowdowns(intervals, slowdown))
    return Straggler(slowdowns, least_s or 0.0) if slowdowns or least_s else None


def find_cpu_share(stragglers: Sequence[SlowTime], node: int) -> float | None:
    """Return the share of one core that a real process's node gets; None if it is not limited."""
    return min((each.cpu for each in stragglers if each.node == node and each.cpu is not None), default=None)


def add_stragglers(experiment: Experiment) -> Clock | None:
    """Return the experiment's clock, with the experiment's stragglers added to its own."""
    clock = experiment.clock
    if clock is None or not experiment.stragglers:
        return clock
    return clock.model_copy(update={"stragglers": [*clock.stragglers, *experiment.stragglers]})


def check_cpu_limits(stragglers: Sequence[SlowTime]) -> None:
    """Raise MissingEnvironmentError if this machine cannot limit a process to the requested share of a core."""
    for share in {each.cpu for each in stragglers if each.cpu is not None}:
        with create_cgroup(share):
            pass
