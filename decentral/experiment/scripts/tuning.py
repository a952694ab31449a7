"""Choose the settings of a script's variant, by the grid or the search with which experiments are tuned."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from decentral.config.loading import validate_sections
from decentral.config.strict_yaml import parse_yaml
from decentral.experiment.comparison.search import Settings, list_options, rank, search
from decentral.experiment.results.tuning import Candidate
from decentral.experiment.scripts.document import RateTrial, ScriptRun, ScriptVariant
from decentral.experiment.scripts.results import rate_trial
from decentral.experiment.scripts.target import Target
from decentral.integrations.loop.arguments.overrides import ALGORITHM, RATE, TOPOLOGY, parse_rate


@dataclass(frozen=True)
class VariantTuner:
    """Makes the trials of a variant.

    Args:
        run: called as run(variables, label, most seconds or None); returns the measurement or the error.
    """

    variant: ScriptVariant
    target: Target
    run: Callable[[Mapping[str, str], str, float | None], ScriptRun | str]

    def tune(self, rates: Sequence[str], trials: int | None) -> RateTrial:
        """Try each rate, or search from the variant's settings; give the variant the best, and return that trial."""
        for text in rates:
            self._try(text, {}, None)
        if trials:
            rate, factor = parse_rate(self.variant.variables.get(RATE, ""))

            def try_settings(settings: Settings, best: Candidate | None) -> Candidate:
                options = {key: value for key, value in settings.items() if key != "lr"}
                most_s = best.seconds_to_target if best else None
                return self._try(f"{'x' * (rate is None)}{settings['lr']:g}", options, most_s)

            search(try_settings, {"lr": factor if rate is None else rate, **self._list_options()}, trials)
        best = min(self.variant.trials, key=lambda trial: rank(rate_trial(trial, self.target)))
        self.variant.variables = self._apply(best.lr, best.options)
        self.variant.error = best.error
        return best

    def _try(self, rate: str, options: Settings, most_s: float | None) -> Candidate:
        """Make a trial, which ends early once the best one had arrived."""
        label = ",".join(f"{key}={value}" for key, value in {"lr": rate, **options}.items())
        run = self.run(self._apply(rate, options), label, most_s)
        if isinstance(run, str):
            trial = RateTrial(lr=rate, options=dict(options), arrived_s=None, last_value=None, error=run)
        else:
            trial = RateTrial(lr=rate, options=dict(options), arrived_s=run.arrived_s, last_value=run.last_value)
        self.variant.trials.append(trial)
        return rate_trial(trial, self.target)

    def _read_algorithm(self) -> Settings:
        """Return the one that the variant names; of the script's own, nothing is known."""
        algorithm, _ = parse_yaml(self.variant.variables.get(ALGORITHM, "none"))
        return algorithm if isinstance(algorithm, dict) else {"name": algorithm}

    def _list_options(self) -> Settings:
        if (algorithm := self._read_algorithm())["name"] == "none":
            return {}
        topology, _ = parse_yaml(self.variant.variables.get(TOPOLOGY, "ring"))
        sections = validate_sections(algorithm=algorithm, topology=topology)
        return list_options(sections.algorithm, sections.topology.name)

    def _apply(self, rate: str, options: Settings) -> dict[str, str]:
        """Return the variables of some settings; options that were not moved stay as they were given."""
        moved = dict(options.items() - self._list_options().items())
        algorithm = {ALGORITHM: json.dumps({**self._read_algorithm(), **moved}, sort_keys=True)} if moved else {}
        return self.variant.variables | algorithm | {RATE: rate}
