"""`decentral topology plan FILE`: show the groups that `topology: auto` arranges, without training."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, Emulate, File, Force, Overrides, add_emulation
from decentral.config.output_files import refuse_existing
from decentral.experiment.report.console import stdout

if TYPE_CHECKING:
    from decentral.config import Experiment
    from decentral.topology.auto.plan import Plan


def plan(
    file: File,
    set_: Overrides = None,
    emulate: Emulate = None,
    output: Annotated[
        Path | None, typer.Option("-o", "--output", metavar="FILE", help="Plan file to write: .yaml.")
    ] = None,
    force: Force = False,
    json: AsJson = False,
) -> None:
    """Show the streams that `topology: auto` plans for an experiment; under a launcher, the ranks probe their links."""
    from decentral.config.loading import load_experiment
    from decentral.errors import ConfigError
    from decentral.topology.auto.plan import SUFFIXES
    from decentral.topology.auto.request import write_plan

    if output is not None and (output.suffix not in SUFFIXES or (output.exists() and output.samefile(_or_here(file)))):
        raise ConfigError(f"found -o {output}; required: a .yaml file other than the experiment's")
    if output is not None:
        refuse_existing(output, force)
    loaded = load_experiment(file, add_emulation(set_ or [], emulate))
    with loaded.document.locate_errors():
        found = _find_plan(loaded.experiment)
    if found is None:
        return
    if output is not None:
        write_plan(found, output)
    if json:
        print_json(found.model_dump(mode="json"))
        return
    for line in [*found.describe(), *([f"saved; use it with -s topology={output}"] if output else [])]:
        stdout().print(line, soft_wrap=True, markup=False)


def _or_here(file: Path) -> Path:
    return file if file.exists() else Path()  # the name of a shipped experiment is no file


def _find_plan(experiment: "Experiment") -> "Plan | None":
    """Return the plan, but not at the further ranks of a launcher; another topology counts as `auto`."""
    from decentral.config import Topology
    from decentral.experiment.launching.ranks import join_world
    from decentral.experiment.preparation.stream_plans import find_plan
    from decentral.experiment.run import experiment_digest
    from decentral.runtime.events import disable_logging
    from decentral.runtime.launch.launchers.detection import detect_launcher
    from decentral.runtime.planning.stream_plans import agree_on_plan
    from decentral.topology import gallery
    from decentral.topology.auto.plan import SUFFIXES
    from decentral.topology.auto.request import AUTO

    section = experiment.topology
    this = detect_launcher()
    if Path(section.name).suffix in SUFFIXES:
        return None if this and this.rank else gallery.load(section, experiment.nodes, experiment.folder).plan
    section = section if section.name == AUTO else Topology(name=AUTO)
    if this is None:
        return find_plan(experiment, section)
    transport = experiment.transport.model_copy(update={"survive": False, "vacant": []})
    world = join_world(this, experiment.model_copy(update={"transport": transport}), experiment_digest(experiment))
    with disable_logging():
        found = agree_on_plan(world, "plan", gallery.read_request(section, experiment.nodes, experiment.folder))
    world.job.leave_store("has plan")
    return found if world.job.is_first else None
