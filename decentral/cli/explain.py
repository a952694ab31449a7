"""`decentral explain FILE`: show an experiment's graphs and predict its costs without running it."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentral.cli import gradient_noise, link_matrices, predicted_passes, predicted_steps, privacy
from decentral.cli.console import print_json
from decentral.cli.imports import import_without_collection
from decentral.cli.options import AsJson, File, LinkLatency, Overrides
from decentral.cli.refine import print_refinement, write_refined_schedule
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.config import Transport
    from decentral.experiment.preparation.prepared_run import PreparedRun
    from decentral.topology.analysis.summary import TopologyAnalysis


PICTURE_SIZE = (48, 20)  # width and height of a graph's picture, in characters


def explain(
    file: File,
    set_: Overrides = None,
    link: Annotated[
        str | None,
        typer.Option(
            "--link",
            metavar="BANDWIDTH",
            help="Predict step times at this bandwidth, such as 100mbit, with one node per host; `none` puts all nodes "
            "on this host.",
        ),
    ] = None,
    latency: LinkLatency = None,
    compute: Annotated[
        str | None,
        typer.Option("--compute", metavar="TIME", help="Compute time per step; default: measured on this machine."),
    ] = None,
    parameters: Annotated[
        str | None,
        typer.Option(
            "--parameters",
            metavar="N",
            help="With --compute: predict `streaming` for a model with this many parameters, such as 7B.",
        ),
    ] = None,
    noise: Annotated[
        bool,
        typer.Option("--noise", help="Estimate the number of nodes and the delay at which the speed-up saturates."),
    ] = False,
    json: AsJson = False,
    refine: Annotated[
        bool,
        typer.Option("--refine", help="Simulate a pilot run, and write a learning-rate schedule from its gradients."),
    ] = False,
    out: Annotated[
        Path | None,
        typer.Option("--out", metavar="FILE", help="File that --refine writes; default: NAME-schedule.txt."),
    ] = None,
    norm: Annotated[
        str | None, typer.Option("--norm", metavar="NORM", help="Norm for --refine; default: l2 for SGD, l1 for Adam.")
    ] = None,
    smoothing: Annotated[
        float | None,
        typer.Option(
            "--smoothing",
            metavar="FRACTION",
            help="Window of the median filter of --refine, as a fraction of the rounds; default: 0.1.",
        ),
    ] = None,
) -> None:
    """Show an experiment's graphs, spectral gaps, bytes per round, memory per node, step times and launch commands."""
    with import_without_collection():
        from decentral.config.loading import load_experiment
        from decentral.config.resolved_methods import resolve_methods
        from decentral.experiment.prediction.plan import launch_commands
        from decentral.experiment.preparation.graph_baselines import choose_baselines
        from decentral.experiment.preparation.node_ranks import assume_node_ranks
        from decentral.experiment.preparation.prepared_run import check_transport_support, prepare_all
        from decentral.experiment.preparation.sites import load_present_sites

    for option, value in {"--out": out, "--norm": norm, "--smoothing": smoothing}.items():
        if value is not None and not refine:
            raise ConfigError(f"found {option} without --refine; add --refine, or omit {option}")
    request = predicted_steps.parse_request(link, latency, compute, parameters)
    loaded = load_experiment(file, set_ or ())
    experiment = loaded.experiment
    with loaded.document.locate_errors():
        experiment = choose_baselines(experiment, simulated=experiment.transport.emulate is None)
        methods = resolve_methods(experiment)
        if refine:  # compared methods may name the schedule that is yet to be written
            methods = methods[:1]
        sites = load_present_sites(experiment)
        prepared = prepare_all(experiment, methods, experiment.seeds[0], data=sites, check=check_transport_support)
        plans = [describe_cost(method, method.experiment.transport) for method in prepared]
        noise_estimate = gradient_noise.estimate_noise(prepared[0].task) if noise else None
        prediction = passes = None
        if request is not None:
            if parameters is None:  # steps are measured, which takes the model itself
                prediction = predicted_steps.predict_steps(request, experiment, prepared)
            passes = predicted_passes.predict_passes(request, prepared, prediction)
        refinement = write_refined_schedule(experiment, prepared[0], out, norm, smoothing) if refine else None
    commands = launch_commands(str(file), experiment.nodes, assume_node_ranks(experiment))
    first = prepared[0].task
    document = {
        "experiment": experiment.name,
        "nodes": experiment.nodes,
        "ranks_per_node": experiment.ranks_per_node,
        "rounds": experiment.rounds,
        "parameters": first.parameter_count,
        "samples_per_node": [len(shard) for shard in first.shards],
        "network": link_matrices.describe_network(experiment, first.parameter_count),
        "methods": plans,
        "launch": commands,
        "prediction": prediction,
        "passes": passes,
        "noise": noise_estimate,
        "refinement": refinement,
        "privacy": privacy.predict_statements(prepared),
    }
    if json:
        print_json(document)
    else:
        _print(document, prepared)


def describe_cost(prepared: "PreparedRun", transport: "Transport") -> dict[str, Any]:
    """Return the predicted costs of one method as a document."""
    from decentral.config.resolved_methods import describe_local_training
    from decentral.experiment.prediction.plan import bytes_per_round, memory_bytes
    from decentral.experiment.preparation.participation import describe_participation
    from decentral.runtime.transport.gpu.devices import COMMUNICATOR_BYTES
    from decentral.topology.analysis.summary import analyze_topology

    has_nccl = prepared.plan.has_nccl_links(transport, prepared.task.device_name)
    memories = [memory_bytes(prepared, node) for node in prepared.busiest_nodes]
    traffic = prepared.algorithm.describe_traffic(prepared.nodes) or None
    return {
        "name": prepared.label,
        "topology": None
        if prepared.experiment_topology is None
        else {"name": prepared.experiment_topology.name} | analyze_topology(prepared.experiment_topology).as_dict(),
        "bytes_per_round_busiest_node": max(bytes_per_round(prepared, node) for node in prepared.busiest_nodes),
        "memory_bytes_busiest_node": max(memories, key=lambda memory: sum(memory.values()))
        | ({"NCCL": COMMUNICATOR_BYTES} if has_nccl else {}),
        "control": None if prepared.is_asynchronous else traffic,
        "free_run": traffic if prepared.is_asynchronous else None,
        "participation": describe_participation(prepared.algorithm, prepared.topology),
        "local_training": describe_local_training(prepared.method.local_training),
    }


def _print(document: dict[str, Any], prepared: "list[PreparedRun]") -> None:
    from decentral.experiment.report.quantities import format_value, in_bytes
    from decentral.experiment.results.summary import topology_key
    from decentral.topology.analysis.summary import analyze_topology
    from decentral.topology.drawing.terminal import draw

    out = stdout()
    samples = document["samples_per_node"]
    of_ranks = {1: "", "host": " of a host each"}.get(ranks := document["ranks_per_node"], f" of {ranks} ranks")
    out.print(
        f"{document['experiment']}: {document['nodes']} nodes{of_ranks}, {document['rounds']} rounds, "
        f"{prepared[0].task.describe_parameters()}, {min(samples)} to {max(samples)} training samples per node"
    )
    drawn = set()
    for method in prepared:
        name = topology_key(method.method)
        if method.experiment_topology is None or name in drawn:
            continue
        drawn.add(name)
        out.print(f"\n{name}")
        out.print(draw(method.experiment_topology, *PICTURE_SIZE))
        for line in format_analysis(analyze_topology(method.experiment_topology)):
            out.print(line)
    costs = []
    for row in document["methods"]:
        sent = row["bytes_per_round_busiest_node"]
        memory = sum(row["memory_bytes_busiest_node"].values())
        costs.append((row["name"], format_value(in_bytes, sent), format_value(in_bytes, memory)))
    out.print("\nat the busiest node:")
    print_table(("method", "sent per round", "memory"), costs)
    for row in document["methods"]:
        local = "; ".join(f"{key} {text}" for key, text in row["local_training"].items())
        for text in filter(None, (row["control"], row["free_run"], row["participation"], local)):
            out.print(f"{row['name']}: {text}")
    if document["network"] is not None:
        link_matrices.print_network(document["network"])
    privacy.print_statements(document["privacy"])
    if document["prediction"] is not None:
        predicted_steps.print_prediction(document["prediction"])
    if document["passes"] is not None:
        predicted_passes.print_passes(document["passes"])
    if document["noise"] is not None:
        gradient_noise.print_noise(document["noise"])
    if document["refinement"] is not None:
        print_refinement(document["refinement"])
    out.print("\nlaunch:")
    for command in document["launch"]:
        out.print(f"  {command}", soft_wrap=True)


def format_analysis(analysis: "TopologyAnalysis") -> list[str]:
    """Format the analysis of a graph as lines of text."""
    exact = "" if analysis.diameter_exact else "at least "
    about = "" if analysis.rounds_exact else "about "
    return [
        f"  {analysis.nodes} nodes, {analysis.edges} edges, degree {analysis.degree_min} to {analysis.degree_max}, "
        f"diameter {exact}{analysis.diameter}",
        f"  {_format_spectrum(analysis)}, spectral gap {analysis.gap:.4g}".replace("-0.0000", "0.0000"),
        f"  rounds in which gossip alone halves disagreement: {about}{analysis.rounds_to_halve:,.0f}; "
        f"divides it by e: {about}{analysis.rounds_to_e:,.0f}; "
        f"by a thousand: {about}{analysis.rounds_to_thousandth:,.0f}",
    ]


def _format_spectrum(analysis: "TopologyAnalysis") -> str:
    of = "" if analysis.period == 1 else "of the mean matrix: "
    if analysis.l2 is not None and analysis.ln is not None:
        return f"{of}second eigenvalue {analysis.l2:.4f}, last {analysis.ln:.4f}"
    singular = analysis.second_singular_value
    beside = "" if singular is None else f", second singular value {singular:.4f}"
    return f"{of}second largest modulus of an eigenvalue {analysis.second_modulus or 0:.4f}{beside}"
