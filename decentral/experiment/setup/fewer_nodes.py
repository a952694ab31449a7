"""The experiment of a method that leaves the last nodes out."""

from typing import Any

from decentral.config import Experiment
from decentral.experiment.setup.simulator_setup import read_link_matrices


def keep_first_nodes(experiment: Experiment, count: int) -> Experiment:
    """Return the experiment without the other nodes, their links and their times."""

    def cut(section: Any, *keys: str) -> dict[str, Any]:
        lists = {key: each for key in keys if isinstance(each := getattr(section, key), list)}
        kept = [each for each in section.stragglers if each.node < count]
        return {key: each[:count] for key, each in lists.items()} | {"stragglers": kept}

    changes = cut(experiment, "batch_size") | {"nodes": count}
    if (clock := experiment.clock) is not None:
        times = cut(clock, "gradient_s") | {"crashes": [each for each in clock.crashes if each.node < count]}
        times["links"] = [each for each in clock.links if max(each.between) < count]
        for key, matrix in read_link_matrices(clock, experiment.nodes, experiment.folder).items():
            times[key] = [[*row[:count]] for row in matrix[:count]]
        changes["clock"] = clock.model_copy(update=times)
    fewer = experiment.model_copy(update=changes)
    fewer._plans = {}
    return fewer
