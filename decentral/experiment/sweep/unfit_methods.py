"""Finds the methods that do not run on the graph of a sweep's cell, so that the cell runs without them."""

import warnings
from contextlib import suppress

from decentral.config import Experiment
from decentral.config.refusals import UnfitGraphError
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import DecentralError
from decentral.experiment.comparison.compare import select_simulatable
from decentral.experiment.preparation.graph_baselines import choose_baselines
from decentral.experiment.preparation.prepared_run import plan_without_data
from decentral.experiment.sweep.folder import UnfitMethod


def list_unfit_methods(experiment: Experiment, *, simulated: bool) -> list[UnfitMethod]:
    """Return the methods that their graph rules out; none if only baselines would be left, since that is a mistake."""
    unfit: list[UnfitMethod] = []
    with warnings.catch_warnings(action="ignore"), suppress(DecentralError):  # the comparison reports all others
        experiment = choose_baselines(experiment, simulated=simulated)
        methods = resolve_methods(experiment)
        methods = select_simulatable(methods) if simulated else methods
        for place, method in enumerate(methods):
            try:
                plan_without_data(experiment, method, experiment.seeds[0])
            except UnfitGraphError as error:
                identity = {"name": method.label, "algorithm": method.algorithm.name, "baseline": method.baseline}
                unfit.append(UnfitMethod.model_validate(identity | {"place": place, "reason": error.reason}))
        if sum(not each.baseline for each in unfit) == sum(not each.baseline for each in methods):
            return []
    return unfit
