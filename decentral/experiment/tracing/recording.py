"""Record the timeline of a run on real processes, and write it to the run folder, also if the run fails."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from decentral.experiment.tracing.files import write_rank_trace
from decentral.runtime.launch.world import World
from decentral.runtime.timeline import DEFAULT_ROUNDS, Timeline


@dataclass(frozen=True)
class TraceSettings:
    """Where to write the traces of a run, and how many of its last rounds to keep."""

    folder: Path
    rounds: int = DEFAULT_ROUNDS


@contextmanager
def record_timeline(world: World, epoch: int, tracing: TraceSettings, label: str, seed: int) -> Iterator[Timeline]:
    """Yield a timeline for this rank's run, and write it to a file at the end, even after an error.

    All ranks must enter the context together, since they compare their clocks.

    Args:
        epoch: number of the run in this job.
        label: the method's label, which is stored in the file together with `seed`.

    Raises:
        LostNeighborError: another rank did not compare clocks.
    """
    offset = world.measure_clock_offset(epoch)
    timeline = Timeline(world.rank, tracing.rounds)
    try:
        yield timeline
    finally:
        run_fields = {"label": label, "seed": seed, "nodes": world.size}
        write_rank_trace(tracing.folder, timeline, run_fields | offset._asdict())
