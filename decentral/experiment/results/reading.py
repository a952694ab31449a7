"""Read the results in a run folder: the comparison, and the evaluations of each run."""

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pydantic import ValidationError

from decentral.errors import ConfigError
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.speedups import compare_with_best_baseline
from decentral.experiment.results.summary import compute_medians

EXPECTED_CONTENT = "the output of `speedup`, `train` or `simulate`; give the whole folder of a finished run"


def read_comparison(path: Path) -> Comparison:
    """Read a comparison, and compute its medians and speed-ups anew, because older releases lack some.

    Raises:
        ConfigError: the file is missing, or is not a comparison.
    """
    try:
        stored = Comparison.model_validate_json(path.read_bytes())
    except (OSError, ValidationError) as error:
        raise _to_config_error(str(path), error) from error
    return summarize_again(stored)


def summarize_again(stored: Comparison) -> Comparison:
    """Compute the medians and speed-ups of a comparison from the results of its runs."""

    def summarize(methods: Sequence[MethodResult]) -> list[MethodResult]:
        summarized = [method.model_copy(update=compute_medians(method.per_seed, stored.metric)) for method in methods]
        return summarized if stored.clock == "none" else compare_with_best_baseline(summarized)

    predicted = stored.predicted and summarize(stored.predicted)
    limit = stored.limit and stored.limit.model_copy(update=compute_medians(stored.limit.per_seed, stored.metric))
    return stored.model_copy(update={"methods": summarize(stored.methods), "predicted": predicted, "limit": limit})


def read_evaluations(path: Path) -> list[Evaluation]:
    """Read the evaluations of one run, without a last line that a crash has cut short.

    Raises:
        ConfigError: the file is missing, or a line is not an `Evaluation`.
    """
    try:
        *lines, rest = path.read_bytes().split(b"\n")
    except OSError as error:
        raise _to_config_error(str(path), error) from error
    with suppress(ValueError):  # a last line without a newline counts only if it is complete JSON
        json.loads(rest)
        lines.append(rest)
    return [_parse_evaluation(f"{path}:{number}", line) for number, line in enumerate(lines, start=1)]


def _to_config_error(where: str, error: OSError | ValidationError) -> ConfigError:
    if isinstance(error, OSError):
        problem = f"cannot be read ({error.strerror})"
    else:
        first = error.errors()[0]
        problem = f"{'.'.join(map(str, first['loc']))}: {first['msg']}".removeprefix(": ")
    return ConfigError(f"{where}: {problem}; expected {EXPECTED_CONTENT}")


def _parse_evaluation(where: str, line: bytes) -> Evaluation:
    try:
        return Evaluation.model_validate_json(line)
    except ValidationError as error:
        raise _to_config_error(where, error) from error
