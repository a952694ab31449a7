"""Lets a run or a comparison go on with the defaults that it was begun with; see `config/earlier_defaults.py`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from decentral.config import Algorithm, Experiment, Method
from decentral.config.earlier_defaults import list_earlier_defaults, list_kept_options
from decentral.experiment.results.run_folder import has_earlier_defaults


def keep_run_defaults(experiment: Experiment, settings: Mapping[str, Any]) -> Experiment:
    """Return the experiment with the earlier defaults that its own method has had in a run's stored `settings`."""
    kept = list_kept_options(experiment.algorithm.model_dump(), settings.get("algorithm", {}))
    return experiment.model_copy(update={"algorithm": _fill_unset(experiment.algorithm, kept)})


def keep_comparison_defaults(experiment: Experiment, folder: Path | None) -> Experiment:
    """Return the experiment with earlier defaults for all methods, if the comparison in `folder` has them."""
    if folder is None or not has_earlier_defaults(folder):
        return experiment
    changes = {
        "algorithm": _set_earlier_defaults(experiment.algorithm),
        "compare": [*map(_change_entry, experiment.compare)],
        "baselines": [*map(_change_entry, experiment.baselines)],
    }
    return experiment.model_copy(
        update={key: value for key, value in changes.items() if value != getattr(experiment, key)}
    )


def _change_entry(entry: Method) -> Method:
    if entry.algorithm is None:
        return entry
    return entry.model_copy(update={"algorithm": _set_earlier_defaults(entry.algorithm)})


def _set_earlier_defaults(section: Algorithm) -> Algorithm:
    return _fill_unset(section, list_earlier_defaults(section.model_dump()))


def _fill_unset(section: Algorithm, options: Mapping[str, Any]) -> Algorithm:
    """Return a section with those `options` that the user has not given. Stored settings spell that as null."""
    given = section.model_dump(exclude_unset=True, exclude_none=True)
    return section.model_copy(update={key: value for key, value in options.items() if key not in given})
