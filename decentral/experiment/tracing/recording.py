"""Record the timeline of a run on real processes, and write it however the run ends."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from decentral.experiment.tracing.files import write_rank_trace
from decentral.runtime.launch.world import World
from decentral.runtime.timeline import DEFAULT_ROUNDS, Timeline
from decentral.runtime.transport.store.clock_offset import measure_clock_offset


@dataclass(frozen=True)
class TraceSettings:
    """The run folder of a traced run, and the number of last rounds to keep."""

    folder: Path
    rounds: int = DEFAULT_ROUNDS


@contextmanager
def record_timeline(world: World, epoch: int, tracing: TraceSettings, label: str, seed: int) -> Iterator[Timeline]:
    """Provide a timeline of this rank's run, and write it at the end even after errors. All ranks must enter together.

    Raises:
        LostNeighborError: another rank did not compare clocks.
    """
    offset = measure_clock_offset(world.run_store(epoch, "clock"), world.rank, world.size)
    timeline = Timeline(world.rank, tracing.rounds)
    try:
        yield timeline
    finally:
        run_fields = {"label": label, "seed": seed, "nodes": world.size}
        write_rank_trace(tracing.folder, timeline, run_fields | offset._asdict())
