"""Choose the settings of a script's variant, by the grid or the search with which experiments are tuned."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from decentral.config.loading import validate_sections
from decentral.config.strict_yaml import parse_yaml
from decentral.experiment.comparison.search import Settings, list_options, rank, search
from decentral.experiment.results.tuning import Candidate
from decentral.experiment.script_comparison.document import RateTrial, ScriptRun, ScriptVariant
from decentral.experiment.script_comparison.results import to_candidate
from decentral.experiment.script_comparison.target import Target
from decentral.integrations.loop.arguments.overrides import ALGORITHM, RATE, TOPOLOGY, parse_rate


@dataclass(frozen=True)
class VariantTuner:
    """Makes the trials of a variant, and records them in it.

    Args:
        run: runs the script once. Called as run(environment variables, label, limit in seconds or None); returns the
            measurement, or the text of an error.
    """

    variant: ScriptVariant
    target: Target
    run: Callable[[Mapping[str, str], str, float | None], ScriptRun | str]

    def tune(self, rates: Sequence[str], trials: int | None) -> RateTrial:
        """Try each of `rates`, or search with up to `trials` trials, and give the variant the best settings.

        Returns:
            The best trial.
        """
        for text in rates:
            self._try(text, {}, None)
        if trials:
            rate, factor = parse_rate(self.variant.variables.get(RATE, ""))
            prefix = "x" if rate is None else ""  # without a rate, factors of the script's own are searched

            def try_settings(settings: Settings, best: Candidate | None) -> Candidate:
                options = {key: value for key, value in settings.items() if key != "lr"}
                max_seconds = best.seconds_to_target if best else None
                return self._try(f"{prefix}{settings['lr']:g}", options, max_seconds)

            search(try_settings, {"lr": factor if rate is None else rate, **self._list_options()}, trials)
        best = min(self.variant.trials, key=lambda trial: rank(to_candidate(trial, self.target)))
        self.variant.variables = self._build_variables(best.lr, best.options)
        self.variant.error = best.error
        return best

    def _try(self, rate: str, options: Settings, max_seconds: float | None) -> Candidate:
        """Make a trial, which ends after `max_seconds`: the time in which the best trial reached the target."""
        label = ",".join(f"{key}={value}" for key, value in {"lr": rate, **options}.items())
        run = self.run(self._build_variables(rate, options), label, max_seconds)
        if isinstance(run, str):
            trial = RateTrial(lr=rate, options=dict(options), arrived_s=None, last_value=None, error=run)
        else:
            trial = RateTrial(lr=rate, options=dict(options), arrived_s=run.arrived_s, last_value=run.last_value)
        self.variant.trials.append(trial)
        return to_candidate(trial, self.target)

    def _read_algorithm(self) -> Settings:
        """Return the variant's algorithm as a mapping; its name is `none` if the variant keeps the script's own."""
        algorithm, _ = parse_yaml(self.variant.variables.get(ALGORITHM, "none"))
        return algorithm if isinstance(algorithm, dict) else {"name": algorithm}

    def _list_options(self) -> Settings:
        """Return the options of the variant's algorithm that a search can change; none of the script's own."""
        algorithm = self._read_algorithm()
        if algorithm["name"] == "none":
            return {}
        topology, _ = parse_yaml(self.variant.variables.get(TOPOLOGY, "ring"))
        sections = validate_sections(algorithm=algorithm, topology=topology)
        return list_options(sections.algorithm, sections.topology.name)

    def _build_variables(self, rate: str, options: Settings) -> dict[str, str]:
        """Return the environment variables for some settings; unchanged options stay as the user gave them."""
        moved = dict(options.items() - self._list_options().items())
        algorithm = {ALGORITHM: json.dumps({**self._read_algorithm(), **moved}, sort_keys=True)} if moved else {}
        return self.variant.variables | algorithm | {RATE: rate}
