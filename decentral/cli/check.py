"""`decentral check FILE`: validate an experiment without running it."""

import warnings
from typing import TYPE_CHECKING

from decentral.cli import privacy
from decentral.cli.console import print_json
from decentral.cli.imports import import_without_collection
from decentral.cli.options import AsJson, File, Overrides
from decentral.errors import ConfigError, Notice
from decentral.experiment.report.console import stdout

if TYPE_CHECKING:
    from decentral.config import Experiment
    from decentral.experiment.preparation import PreparedRun
    from decentral.runtime.planning.consensus_step import ConsensusSteps


def check(file: File, set_: Overrides = None, json: AsJson = False) -> None:
    """Check an experiment: the file, the data, the graphs, the model and every method."""
    with import_without_collection():
        from decentral.config.loading import load_experiment
        from decentral.data.encoding import ColumnNotice
        from decentral.runtime.planning.consensus_step import ConsensusSteps

    messages: list[str] = []
    steps = ConsensusSteps(log=messages.append)
    loaded = load_experiment(file, set_ or ())
    experiment = loaded.experiment
    with loaded.document.locate_errors(), warnings.catch_warnings():
        warnings.simplefilter("ignore", ColumnNotice)  # part of the result below
        first = _prepare_for_train(experiment, steps)
        prepared = [first, *_prepare_for_speedup(experiment, first, steps)]
    read_as, encoding = first.task.data.read_as, first.task.data.encoding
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


def _prepare_for_train(experiment: "Experiment", steps: "ConsensusSteps") -> "PreparedRun":
    """Prepare the file's own method, and check what `train` checks on any machine."""
    from decentral.experiment.preparation import check_transport_support, prepare_main_method
    from decentral.experiment.resume import is_checkpointed
    from decentral.experiment.sites import load_present_sites
    from decentral.runtime.launch.transport_choice import check_transport_device
    from decentral.runtime.transport.devices import CPU

    if experiment.device == "cpu":  # this machine need not have the GPUs of the run
        check_transport_device(experiment.transport, CPU)
    prepared = prepare_main_method(experiment, steps, load_present_sites(experiment))
    check_transport_support(prepared, experiment.transport)
    is_checkpointed(prepared)
    return prepared


def _prepare_for_speedup(
    experiment: "Experiment", first: "PreparedRun", steps: "ConsensusSteps"
) -> "list[PreparedRun]":
    """Prepare the methods that only `speedup` runs; none if it does not run this experiment at all."""
    from decentral.config.resolved_methods import resolve_methods
    from decentral.experiment.preparation import check_transport_support, prepare

    if experiment.transport.survive:
        warnings.warn("`decentral speedup` would refuse transport.survive, which is for train", Notice, stacklevel=2)
        return []
    found = []
    try:
        for method in resolve_methods(experiment)[1:]:
            found.append(prepare(experiment, method, experiment.seeds[0], first.task, steps))
            check_transport_support(found[-1], experiment.transport)
    except ConfigError as error:
        raise ConfigError(f"{error} (`decentral speedup` only: train accepts this file)", error.at) from error
    return found
