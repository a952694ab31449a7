"""`decentral check FILE`: validate an experiment without running it."""

import warnings
from typing import TYPE_CHECKING

from decentral.cli import privacy
from decentral.cli.console import print_json
from decentral.cli.imports import import_without_collection
from decentral.cli.options import AsJson, File, Overrides
from decentral.config.refusals import RefusedMethodsError
from decentral.experiment.report.console import stdout

if TYPE_CHECKING:
    from decentral.config import Experiment
    from decentral.experiment.preparation.prepared_run import PreparedRun
    from decentral.runtime.planning.consensus_step import ConsensusSteps


def check(file: File, set_: Overrides = None, json: AsJson = False) -> None:
    """Check an experiment: the file, the data, the graphs, the model, every method, and the settings of a sweep."""
    with import_without_collection():
        from decentral.config.loading import load_experiment
        from decentral.data.encoding import ColumnNotice
        from decentral.experiment.sweep.cells import list_cells
        from decentral.runtime.planning.consensus_step import ConsensusSteps

    messages: list[str] = []
    steps = ConsensusSteps(log=messages.append)
    loaded = load_experiment(file, set_ or ())
    experiment = loaded.experiment
    if experiment.sweep:
        messages.append(f"the settings of the sweep's {len(list_cells(loaded))} cells are valid")
    with loaded.document.locate_errors(), warnings.catch_warnings():
        warnings.simplefilter("ignore", ColumnNotice)  # part of the result below
        prepared = _prepare_methods(experiment, steps)
    read_as = prepared[0].task.data.read_as
    encoding = prepared[0].task.data.encoding
    labels = [method.label for method in prepared]
    if json:
        print_json(
            {
                "ok": True,
                "experiment": experiment.name,
                "nodes": experiment.nodes,
                "parameters": prepared[0].task.parameter_count,
                "targets": read_as and read_as.description,
                "table": encoding and encoding.summarize(),
                "methods": labels,
                "consensus_steps": [found.model_dump(mode="json") for found in steps.known.values()],
            }
        )
        return
    stdout().print(
        f"{file}: ok. {experiment.nodes} nodes, {prepared[0].task.describe_parameters()}, {len(prepared)} "
        f"method{'s' * (len(prepared) > 1)}:"
    )
    for label in labels:
        stdout().print(f"  {label}")
    for line in [*(encoding.describe() if encoding else ()), *messages]:
        stdout().print(line)
    privacy.print_statements(privacy.predict_statements(prepared))


def _prepare_methods(experiment: "Experiment", steps: "ConsensusSteps") -> "list[PreparedRun]":
    """Prepare the methods that `train` and `speedup` run, and check what these commands check on any machine."""
    from decentral.config.resolved_methods import resolve_methods
    from decentral.experiment.checkpoint.resume import is_checkpointed
    from decentral.experiment.preparation.graph_baselines import choose_baselines
    from decentral.experiment.preparation.prepared_run import check_transport_support, prepare_all
    from decentral.experiment.preparation.sites import load_present_sites
    from decentral.runtime.launch.groups.transport_choice import check_transport_device
    from decentral.runtime.transport.gpu.devices import CPU

    if experiment.device == "cpu":  # this machine need not have the GPUs of the run
        check_transport_device(experiment.transport, CPU)
    experiment = choose_baselines(experiment, simulated=experiment.transport.emulate is None)
    methods = resolve_methods(experiment)
    main_label = methods[0].label

    def check_run(run: "PreparedRun") -> None:
        check_transport_support(run)
        if run.label == main_label:
            is_checkpointed(run)

    sites = load_present_sites(experiment)
    try:
        prepared = prepare_all(experiment, methods, experiment.seeds[0], steps, sites, check_run)
    except RefusedMethodsError as error:
        if any(main_label in refusal.labels for refusal in error.refusals):
            raise
        raise RefusedMethodsError(
            error.refusals, "this stops `decentral speedup`, but not `train`, which runs the main method alone"
        ) from error
    return prepared
