"""Finds the settings with which a private method would reveal more about its training samples than epsilon allows.

A run that sets `epsilon` is refused for each of them. A run that sets `noise` has no budget: it trains, and its results
claim no epsilon.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from decentral import config
from decentral.algorithms.private.private_method import PrivateMethod
from decentral.config import Experiment, KeyPath, MethodSection
from decentral.config.data import Images
from decentral.config.resolved_methods import ResolvedMethod, resolve_methods
from decentral.data.dataset import Data
from decentral.errors import ConfigError
from decentral.experiment.results.privacy_ledger import LEDGER_FILE

NO_BUDGET = "to train without a budget, give algorithm.noise in place of epsilon"
EXACT_DIAGNOSTICS = {
    "gradients": "statistics of exact gradients",
    "sharpness": "the exact curvature on training samples",
    "objective": "the exact training loss",
}
"""The diagnostics that read training samples, and what each records."""


class Leak(NamedTuple):
    """A setting that voids epsilon."""

    problem: str
    remedy: str
    at: KeyPath | None = None  # None for an option of the method

    def __str__(self) -> str:
        return f"{self.problem} ({self.remedy})"

    def to_error(self) -> ConfigError:
        """Return the error that refuses a run with `epsilon`."""
        return ConfigError(f"epsilon would not hold, since {self.problem}; {self.remedy}; {NO_BUDGET}", self.at)


SITES = Leak(
    "sites send each other exact sums and categories of their rows",
    "use one table, and split it with `partition`",
    ("data",),
)
TUNING = Leak(
    "tuning chooses the settings by exact scores on training samples", "tune on public data, and omit --tune", ("tune",)
)


def list_leaks(
    method: PrivateMethod, experiment: Experiment, data: Data, diagnostics: Collection[str]
) -> Iterator[Leak]:
    """Yield each setting that voids the guarantee of a method whose noise is calibrated."""
    if method.clip is None:
        yield Leak("gradients are not clipped", "give algorithm.clip")
    if math.isinf(method.account(method.count_releases(experiment.rounds))):
        yield Leak("no noise is added", "give algorithm.epsilon in place of noise")
    elif method.randomness == "seed":
        yield Leak(
            "the noise follows from the recorded seed, so it can be subtracted", "set algorithm.randomness: secret"
        )
    samples = sum(method.samples)
    if method.delta * samples >= 1:
        yield Leak(
            f"delta {method.delta:g} would allow publishing one of the {samples:,} samples", "lower algorithm.delta"
        )
    for name, recorded in EXACT_DIAGNOSTICS.items():
        if name in diagnostics:
            yield Leak(f"evaluations record {recorded}", f"remove {name} from diagnostics", ("diagnostics",))
    train = data.train_inputs
    test = data.test_inputs
    if isinstance(train, Tensor) and isinstance(test, Tensor) and torch.equal(train, test):
        problem = "the test samples, whose exact scores are recorded, are the training samples"
        yield Leak(problem, "use other data", ("data",))
    if (leak := _find_preprocessing(experiment.data, data)) is not None:
        yield leak


def _find_preprocessing(section: config.Data, data: Data) -> Leak | None:
    """Return a leak if one training sample can change the inputs of the others; an unknown source is assumed to."""
    if isinstance(section, config.OwnCode | config.Quadratics):
        return None
    if isinstance(section, Images):
        problem = "inputs are standardized by statistics of the training samples"
        return None if section.standardize_by == "test" else Leak(problem, "set data.standardize_by: test", ("data",))
    if not isinstance(section, config.TableFile) or data.encoding is None:
        problem = "scales or vocabulary of the inputs come from the training samples"
        return Leak(problem, "load the data with your own function", ("data",))
    if section.is_local:
        return SITES
    problem = "the scales, categories and classes of the table come from its training rows"
    remedy = "give a file of public or made-up rows as data.test, and set data.standardize_by: test"
    return None if section.standardize_by == "test" else Leak(problem, remedy, ("data",))


def has_budget(method: ResolvedMethod) -> bool:
    """Whether a method is private, and sets `epsilon`."""
    section = method.algorithm
    return isinstance(section, MethodSection) and section.method.is_private and getattr(section, "epsilon") is not None  # noqa: B009


def protects_own_data(experiment: Experiment) -> bool:
    """Whether an experiment sets `epsilon` for the user's own data. The built-in images are public."""
    return not isinstance(experiment.data, Images) and any(map(has_budget, resolve_methods(experiment)))


def refuse_further_runs(experiments: Sequence[Experiment]) -> None:
    """Raise ConfigError if a comparison or the cells of a sweep would train more than once on data with a budget."""
    experiment = next(filter(protects_own_data, experiments), None)
    if experiment is None:
        return
    further = {
        "sweep": (len(experiments) > 1, "run one cell with `decentral train` or `simulate`"),
        "seeds": (len(experiment.seeds) > 1, "give one seed"),
        "compare": (experiment.compare, "remove `compare`"),
        "baselines": (experiment.baselines, "set baselines: []"),
        "limit": (experiment.limit, "remove `limit`"),
    }
    for key, (is_given, remedy) in further.items():
        if is_given:
            raise Leak(f"`{key}` adds runs on the same samples, and each reveals more", remedy, (key,)).to_error()


def refuse_earlier_runs(experiment: Experiment, folder: Path, own: Path) -> None:
    """Raise ConfigError if a comparison or a sweep with a budget has begun a run in `folder`, other than in `own`.

    Another seed, label or cell has another subfolder, in which a new ledger would begin.
    """
    if not protects_own_data(experiment):
        return
    for file in sorted([*folder.rglob(LEDGER_FILE), *folder.rglob("metrics.jsonl")]):
        is_attempt = any(parent.name.startswith(f"{own.name}.attempt-") for parent in file.parents)
        if not (file.is_relative_to(own) or is_attempt):
            problem = f"{file.parent} has another run, and each run on the same samples reveals more"
            raise Leak(problem, "resume with the seed, label and swept values of that run").to_error()
