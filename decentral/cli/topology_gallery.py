"""`decentral topology show -o` and `decentral topology gallery`: write pictures of graphs to files."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, Force
from decentral.config.output_files import refuse_existing
from decentral.errors import ConfigError
from decentral.experiment.report.console import stdout

if TYPE_CHECKING:
    from decentral.topology.drawing.gallery_page import Card
    from decentral.topology.topology import Topology

PICTURE_SUFFIXES = (".svg", ".png", ".pdf")
DOTS_PER_INCH = 160

Nodes = Annotated[
    int | None,
    typer.Option(
        "--nodes", min=1, max=100_000, metavar="N", help="Number of nodes; default: the graph's fixed size, or 8."
    ),
]
Matrix = Annotated[bool, typer.Option("--matrix", help="With -o: draw the mixing matrix, not the graph.")]


def check_output(output: Path | None, suffixes: tuple[str, ...], force: bool, matrix: bool = False) -> Path | None:
    """Check the output file before anything is computed for it, and return it.

    Raises:
        ConfigError: the suffix is not in `suffixes`, the path is a folder or in none, the file exists without
            `force`, or `matrix` is set without file.
    """
    if output is None:
        if matrix:
            raise ConfigError("--matrix needs an output file, such as -o matrix.svg")
        return None
    if output.is_dir():
        raise ConfigError(f"{output} is a folder; name a file in it, such as {output / f'picture{suffixes[0]}'}")
    if output.suffix.lower() not in suffixes:
        required = " or ".join(filter(None, [", ".join(suffixes[:-1]), suffixes[-1]]))
        raise ConfigError(f"{output} has the suffix {output.suffix!r}; required: {required}")
    if not output.parent.is_dir():
        raise ConfigError(f"no folder {output.parent} for {output.name}; create it first")
    refuse_existing(output, force)
    return output


def write_picture(topology: "Topology", output: Path, matrix: bool) -> dict[str, Any]:
    """Write the picture of a topology, and return its path and view as a document.

    Raises:
        ConfigError: the file cannot be written.
    """
    import io

    import matplotlib

    from decentral.topology.drawing.figures import draw_topology, is_drawable
    from decentral.topology.drawing.picture import RC_PARAMS

    kind = output.suffix.lower()[1:]
    content = io.BytesIO()
    style = RC_PARAMS | {"svg.fonttype": "path"}  # letters as shapes: the file must not depend on installed fonts
    with matplotlib.rc_context(style):
        varying = {"svg": "Date", "png": "Software", "pdf": "CreationDate"}[kind]
        metadata = {varying: None}  # the same picture gives the same file
        draw_topology(topology, matrix).savefig(
            content, format=kind, dpi=DOTS_PER_INCH, facecolor="white", metadata=metadata
        )
    write_file(output, content.getvalue())
    return {"picture": str(output), "view": "graph" if is_drawable(topology) and not matrix else "matrix"}


def gallery(
    output: Annotated[Path, typer.Option("-o", "--output", metavar="FILE", help="HTML file to write.")] = Path(
        "gallery.html"
    ),
    nodes: Annotated[
        int, typer.Option("--nodes", min=1, max=1000, metavar="N", help="Number of nodes per graph.")
    ] = 16,
    force: Force = False,
    json: AsJson = False,
) -> None:
    """Write an HTML page that draws every graph of the gallery."""
    check_output(output, (".html",), force)

    from decentral.topology.drawing.gallery_page import build_cards, render_page

    found = build_cards(nodes)
    write_file(output, render_page(found, nodes).encode())
    if json:
        print_json({"page": str(output), "nodes": nodes, "graphs": [_as_document(card) for card in found]})
    else:
        stdout().print(f"{output}: {len(found)} graphs")


def write_file(output: Path, content: bytes) -> None:
    """Write a file atomically.

    Raises:
        ConfigError: the file cannot be written.
    """
    from decentral.runtime.atomic_write import write_atomically

    try:
        write_atomically(output, content)
    except OSError as error:
        raise ConfigError(f"{output}: cannot be written ({error.strerror}); choose another place") from error


def _as_document(card: "Card") -> dict[str, Any]:
    analysis = None if card.analysis is None else card.analysis.as_dict()
    return {
        "name": card.name,
        "summary": card.summary,
        "options": dict(card.options),
        "nodes": card.nodes,
        "reason": card.reason,
        "analysis": analysis,
    }
