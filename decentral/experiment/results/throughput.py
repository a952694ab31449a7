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
        found = [steps / elapsed if elapsed else None for steps, elapsed in zip(progress.steps, seconds, strict=True)]
        return found if all(seconds[node] for node in last.living_nodes) else None
    if not last.seconds:
        return None
    throughput = last.round * (nodes if steps_per_round is None else steps_per_round) / nodes / last.seconds
    return [None if sent is None else throughput for sent in last.bytes_sent]


def summarize_throughput(runs: Sequence[SeedResult]) -> ThroughputSpread | None:
    """Return the slowest, median and fastest node, each the median over the seeds; None unless most seeds have one."""
    known = [sorted(throughput for throughput in run.steps_per_second or () if throughput is not None) for run in runs]
    known = [throughputs for throughputs in known if throughputs]
    if 2 * len(known) <= len(runs):
        return None
    slowest, middle, fastest = zip(*((each[0], median(each), each[-1]) for each in known), strict=True)
    return ThroughputSpread(slowest=median(slowest), median=median(middle), fastest=median(fastest))


def remove_throughputs(runs: Sequence[SeedResult]) -> list[SeedResult]:
    """Remove the throughputs from runs that were simulated without a clock, whose seconds have no meaning."""
    return [run.model_copy(update={"steps_per_second": None, "samples_per_second": None}) for run in runs]


def has_unequal_speeds(experiment: Experiment, clock: ClockKind) -> bool:
    """Whether the experiment makes some nodes slower than others."""
    sizes = experiment.batch_size
    virtual_clock = experiment.clock if clock == "virtual" else None
    times = virtual_clock.gradient_s if virtual_clock else 0.0
    unequal = [each for each in (sizes, times) if isinstance(each, list) and len(set(each)) > 1]
    return bool(
        unequal
        or experiment.stragglers
        or (virtual_clock and (virtual_clock.stragglers or virtual_clock.crashes or virtual_clock.replay))
    )
