"""Runs a benchmark on the ranks of a job, and prints what they have measured."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral.cli.console import print_json
from decentral.config.notices import print_stderr
from decentral.errors import ConfigError

if TYPE_CHECKING:
    from decentral.config import Experiment
    from decentral.config.loading import LoadedExperiment
    from decentral.experiment.launching.netlab import NetworkLab
    from decentral.experiment.launching.ranks import Invocation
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
    from decentral.experiment.launching.ranks import run_on_ranks
    from decentral.experiment.results.run_folder import write_json

    def work(world: "World", folder: Path) -> None:
        document = measure(world, folder, print_stderr if world.rank == 0 else lambda _: None)
        if world.rank == 0:
            write_json(folder / "bench.json", document)

    with loaded.document.locate_errors():
        _check_plain_nodes(loaded.experiment, invocation.verb)
    folder = run_on_ranks(invocation, loaded, work, out=out, lab=lab)
    if folder is None:
        return
    document = json.loads((folder / "bench.json").read_text())
    if as_json:
        print_json(document)
    else:
        print_text(document, folder)


def _check_plain_nodes(experiment: "Experiment", verb: str) -> None:
    """Raise ConfigError unless all methods train on all nodes, each of one rank, and with `survive` only if it may."""
    from decentral.config.resolved_methods import resolve_methods
    from decentral.experiment.preparation.node_ranks import refuse_several_ranks

    if experiment.transport.survive and verb not in ("bench cluster", "bench large"):
        at = (*experiment.transport.path, "survive")
        raise ConfigError(f"found `survive` with {verb}; remove it, or use bench cluster or bench large", at)
    refuse_several_ranks(experiment, verb)
    if sized := [method.label for method in resolve_methods(experiment) if method.nodes is not None]:
        raise ConfigError(f"found `nodes` in {sized[0]}, but all processes train in {verb}; remove it")
