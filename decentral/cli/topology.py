"""`decentral topology list|show|gallery`: list the gallery's graphs, and draw one or all of them."""

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from decentral.cli import topology_gallery
from decentral.cli.console import print_json
from decentral.cli.options import AsJson, Force, GraphName, GraphOptions, Picture
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral import config
    from decentral.topology.topology import Topology

MAX_NAMES = 64
"""Largest number of nodes whose names are listed."""

app = typer.Typer(help="List, draw and analyze graphs.", no_args_is_help=True)
app.command("gallery")(topology_gallery.gallery)


@app.command("list")
def list_(json: AsJson = False) -> None:
    """List the graphs of the gallery."""
    from decentral.topology import gallery

    summaries = {name: gallery.read_summary(gallery.find(name, Path())) for name in gallery.list_names()}
    if json:
        print_json(summaries)
        return
    print_table((), summaries.items())


@app.command("show")
def show(
    name: GraphName,
    nodes: topology_gallery.Nodes = None,
    options: GraphOptions = None,
    output: Picture = None,
    force: Force = False,
    matrix: topology_gallery.Matrix = False,
    json: AsJson = False,
) -> None:
    """Draw a graph and show how fast it mixes."""
    from decentral.cli.explain import format_analysis
    from decentral.topology.analysis.summary import analyze_topology
    from decentral.topology.drawing.terminal import draw

    file = topology_gallery.check_output(output, topology_gallery.PICTURE_SUFFIXES, force, matrix)
    section, topology = load_topology(name, nodes, options or ())
    analysis = analyze_topology(topology)
    written = {} if file is None else topology_gallery.write_picture(topology, file, matrix)
    if json:
        print_json(section.model_dump(mode="json") | analysis.as_dict() | get_names(topology) | written)
        return
    stdout().print(draw(topology) if file is None else str(file))
    for line in [*format_analysis(analysis), *format_names(topology)]:
        stdout().print(line)


def get_names(topology: "Topology") -> dict[str, dict[int, str]]:
    """Return the names that a file gives its nodes, for JSON; empty if there are none."""
    names = {node: name for node, name in topology.graph.nodes(data="name") if name}
    return {"names": names} if names else {}


def format_names(topology: "Topology") -> list[str]:
    """Format the names of the first nodes as a line; none if a file gives them no names."""
    names = get_names(topology).get("names", {})
    shown = [f"{node} {name}" for node, name in [*names.items()][:MAX_NAMES]]
    return [f"  nodes {', '.join(shown)}{', ...' if len(names) > MAX_NAMES else ''}"] if names else []


def load_topology(
    name: str, nodes: int | None, options: Iterable[str], *, default_nodes: int = 8, mixes: bool = True
) -> "tuple[config.Topology, Topology]":
    """Load a topology by its name and `-s` options; return its config section too.

    Args:
        nodes: None for the number of a graph that has one size, and `default_nodes` for other graphs.
        mixes: False if the command uses no mixing weights.
    """
    from decentral.config.document import Document
    from decentral.config.loading import validate_sections
    from decentral.topology import gallery
    from decentral.topology.option_wording import rewrite_options_in_warnings

    document = Document("options", {}, {(): (1, 1)})
    for option in options:
        document = document.override(option)
    try:
        section = validate_sections(topology={**document.tree, "name": name}).topology
        with rewrite_options_in_warnings(lambda key, value: f"-s {key}={value}"):
            if nodes is None:
                nodes = gallery.count_nodes(section, Path()) or default_nodes
            return section, gallery.load(section, nodes, Path(), mixes=mixes)
    except ConfigError as error:
        # The keys of `-s` have no `topology` in front.
        at = (error.at or ())[1:]
        raise document.error_at(at, str(error)) if at else ConfigError(str(error)) from error
