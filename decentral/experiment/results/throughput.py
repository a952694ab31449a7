"""Throughput of the nodes: steps per second in one run, and over the seeds."""

from collections.abc import Sequence
from statistics import median

from decentral.config import Experiment
from decentral.experiment.results.comparison import ClockKind
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.method_result import SeedResult, ThroughputSpread


def compute_throughputs(last: Evaluation, steps_per_round: int | None) -> list[float | None] | None:
    """Compute the steps per second of each node, None for failed nodes; None if the run took no time.

    Nodes that train in rounds are all as fast as the slowest, and make `steps_per_round` together, by default one each.
    Asynchronous nodes have their own steps and seconds.
    """
    nodes = len(last.bytes_sent)
    if (progress := last.free_run) is not None:
        seconds = progress.seconds or [last.seconds] * nodes
        throughputs = [
            steps / elapsed if elapsed else None for steps, elapsed in zip(progress.steps, seconds, strict=True)
        ]
        return throughputs if all(seconds[node] for node in last.living_nodes) else None
    if not last.seconds:
        return None
    total_steps = last.round * (nodes if steps_per_round is None else steps_per_round)
    throughput = total_steps / nodes / last.seconds
    return [None if sent is None else throughput for sent in last.bytes_sent]


def summarize_throughput(runs: Sequence[SeedResult]) -> ThroughputSpread | None:
    """Return the throughput of the slowest, the median and the fastest node, each as the median over the seeds.

    The result is None unless more than half of the runs have throughputs.
    """
    by_run = [[throughput for throughput in run.steps_per_second or () if throughput is not None] for run in runs]
    measured = [throughputs for throughputs in by_run if throughputs]
    if 2 * len(measured) <= len(runs):
        return None
    return ThroughputSpread(
        slowest=median(min(throughputs) for throughputs in measured),
        median=median(median(throughputs) for throughputs in measured),
        fastest=median(max(throughputs) for throughputs in measured),
    )


def remove_throughputs(runs: Sequence[SeedResult]) -> list[SeedResult]:
    """Remove the throughputs from runs that were simulated without a clock, whose seconds have no meaning."""
    return [run.model_copy(update={"steps_per_second": None, "samples_per_second": None}) for run in runs]


def has_unequal_speeds(experiment: Experiment, clock: ClockKind) -> bool:
    """Whether the experiment makes some nodes slower than others."""
    if experiment.stragglers or _differs_by_node(experiment.batch_size):
        return True
    section = experiment.clock
    if clock != "virtual" or section is None:
        return False
    return _differs_by_node(section.gradient_s) or bool(section.stragglers or section.crashes or section.replay)


def _differs_by_node(setting: object) -> bool:
    """Whether a setting is a list with a value for each node, and these values are not all equal."""
    return isinstance(setting, list) and len(set(setting)) > 1
