"""Runs a benchmark on the ranks of a job, and prints what they have measured."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral.cli.console import print_json
from decentral.config.notices import print_stderr

if TYPE_CHECKING:
    from decentral.config.loading import LoadedExperiment
    from decentral.experiment.jobs.netlab import NetworkLab
    from decentral.experiment.jobs.ranks import Invocation
    from decentral.runtime.launch.world import World

Document = dict[str, Any]
Progress = Callable[[str], None]


def run_benchmark(
    invocation: "Invocation",
    loaded: "LoadedExperiment",
    measure: Callable[["World", Path, Progress], Document],
    print_text: Callable[[Document, Path], None],
    *,
    out: Path | None,
    as_json: bool,
    lab: "NetworkLab | None" = None,
) -> None:
    """Measure on all ranks, keep rank 0's document as `bench.json` in the run folder, and print it once.

    Args:
        measure: called in each rank with the run folder, and a function that prints a line of progress on rank 0.
        print_text: called with the document and the run folder, unless `as_json` is set.
    """
    from decentral.experiment.jobs.ranks import run_on_ranks
    from decentral.experiment.results.run_folder import write_json

    def work(world: "World", folder: Path) -> None:
        document = measure(world, folder, print_stderr if world.rank == 0 else lambda _: None)
        if world.rank == 0:
            write_json(folder / "bench.json", document)

    folder = run_on_ranks(invocation, loaded, work, out=out, lab=lab)
    if folder is None:
        return
    document = json.loads((folder / "bench.json").read_text())
    if as_json:
        print_json(document)
    else:
        print_text(document, folder)
