"""`decentral data show FILE`: show how the data is distributed over the nodes."""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, File, Force, Overrides, Picture
from decentral.cli.topology_gallery import PICTURE_SUFFIXES, check_output, write_file
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.experiment.scoring.data_distribution import DataDistribution

MAX_CLASS_COLUMNS = 12  # largest number of classes that get one column of the table each
MAX_NODE_ROWS = 64  # largest number of nodes that the table lists

app = typer.Typer(help="Show the data of an experiment.", no_args_is_help=True)


@app.command("show")
def show(
    file: File,
    set_: Overrides = None,
    seed: Annotated[
        int | None,
        typer.Option(
            "--seed", min=0, max=2**31 - 1, metavar="N", help="Seed of the split; default: the first of `seeds`."
        ),
    ] = None,
    picture: Picture = None,
    force: Force = False,
    json: AsJson = False,
) -> None:
    """Show each node's number of samples per class, and how far the data is from IID."""
    from decentral.config.loading import load_experiment
    from decentral.experiment.preparation.sites import load_present_sites
    from decentral.experiment.scoring.data_distribution import compute_data_distribution, compute_initial_heterogeneity
    from decentral.experiment.tasks.task import build_task
    from decentral.topology import gallery

    check_output(picture, PICTURE_SUFFIXES, force)
    loaded = load_experiment(file, set_ or ())
    experiment = loaded.experiment
    with loaded.document.locate_errors():
        task = build_task(
            experiment, experiment.seeds[0] if seed is None else seed, data=load_present_sites(experiment)
        )
    distribution = compute_data_distribution(task, experiment)
    heterogeneity, diversity = compute_initial_heterogeneity(task)
    if picture is not None:
        from decentral.experiment.report.data_distribution_figure import draw_data_distribution

        write_file(picture, draw_data_distribution(distribution, picture.suffix.lower()[1:]))
    if json:
        found = {"heterogeneity_at_start": heterogeneity, "gradient_diversity_at_start": diversity}
        print_json(distribution.model_dump(mode="json") | found)
        return
    out = stdout()
    for line in _header_lines(distribution):
        out.print(line)
    _print_table(distribution, gallery.read_names(experiment.topology, experiment.folder))
    for line in _footer_lines(distribution, heterogeneity, diversity):
        out.print(line)
    if picture is not None:
        out.print(f"plot written to {picture}")


def _header_lines(distribution: "DataDistribution") -> Iterator[str]:
    start = "the first " if distribution.is_start else ""
    yield (
        f"{distribution.data}, {distribution.partition}, seed {distribution.seed}: {start}{distribution.samples:,} "
        f"training samples on {len(distribution.nodes)} nodes, {distribution.test_samples:,} test samples"
    )
    for name, version in distribution.versions.items():
        yield f"{name}: {version}"
    if distribution.classes is None:
        reason = "The targets are numbers: there are no classes to count"
        if "classes" in (distribution.targets or ""):
            reason = "The classes of the samples are not known without loading them all"
        yield f"{reason}, and the gradients below show how nodes differ."


def _print_table(distribution: "DataDistribution", node_names: Mapping[int, str]) -> None:
    from decentral.experiment.report.quantities import to_printable

    wide = distribution.classes is not None and len(distribution.classes) <= MAX_CLASS_COLUMNS
    titles = ["node", "samples", *map(to_printable, distribution.classes or () if wide else ())]
    if distribution.classes is not None:
        titles += ["label distance", "effective classes"]
    origins = distribution.nodes[0].origins is not None
    text_titles = ["origins" if origins else "largest classes" if distribution.classes is not None and not wide else ""]
    if distribution.nodes[0].view is not None:
        text_titles.append("samples seen")
    print_table([*titles, *text_titles], _rows(distribution, node_names, wide, origins), text_titles)


def _rows(
    distribution: "DataDistribution", node_names: Mapping[int, str], wide: bool, origins: bool
) -> Iterator[list[str]]:
    from decentral.experiment.report.quantities import to_printable

    for number, node in enumerate(distribution.nodes[:MAX_NODE_ROWS]):
        row = [to_printable(f"{number} {node_names.get(number, '')}".strip()), f"{node.samples:,}"]
        row += [str(count) if count else "·" for count in node.counts or ()] if wide else []
        if node.label_distance is not None and node.effective_classes is not None:
            row += [f"{node.label_distance:.3f}", f"{node.effective_classes:.1f}"]
        elif distribution.classes is not None:  # all targets of the node are ignored
            row += ["-", "-"]
        if origins:
            names = [to_printable(name) for name in node.origins or ()]
            row.append(f"{len(names)}: {', '.join(names[:3])}{', ...' if len(names) > 3 else ''}")
        elif distribution.classes is not None and node.counts is not None and not wide:
            counted = sorted(zip(node.counts, distribution.classes, strict=True), key=lambda pair: -pair[0])[:3]
            row.append(
                ", ".join(f"{to_printable(name)} {count / max(sum(node.counts), 1):.0%}" for count, name in counted)
            )
        else:
            row.append("")
        yield row + ([node.view] if node.view is not None else [])


def _footer_lines(distribution: "DataDistribution", heterogeneity: float, diversity: float | None) -> Iterator[str]:
    if len(distribution.nodes) > MAX_NODE_ROWS:
        yield f"and {len(distribution.nodes) - MAX_NODE_ROWS} more nodes; --json has all"
    unequal = f"the largest node holds {distribution.size_ratio:.3g} times as many samples as the smallest"
    yield unequal if distribution.size_ratio > 1 else "all nodes hold the same number of samples"
    if distribution.label_distance is not None and distribution.classes is not None:
        yield (
            "mean label distance (total variation) from the overall class distribution: "
            f"{distribution.label_distance:.3f}, 0 if identical; {len(distribution.classes)} classes"
        )
    diversity_text = "" if diversity is None else f", gradient diversity {diversity:.3g} (1: all gradients agree)"
    yield (
        "gradients at the initial model, up to 256 samples per node: "
        f"heterogeneity zeta^2 {heterogeneity:.4g}{diversity_text}"
    )
