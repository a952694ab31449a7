"""The document `script-comparison.json`, which records every run of a user's script.

`decentral compare` writes it anew after each successful repetition (`comparing.py`), and `decentral report` reads it.
`build_comparison` in `results.py` of this folder turns it into a `Comparison`.
"""

from pathlib import Path

from pydantic import Field, ValidationError

from decentral.errors import ConfigError
from decentral.experiment.results.document import Document
from decentral.experiment.results.paired_ratio import Finding

DOCUMENT_FILE = "script-comparison.json"
"""Name of the document in a run folder."""


class ScriptRun(Document):
    """Measurements of one successful run of the command."""

    repetition: int
    steps: int
    """Steps of each rank."""
    seconds: float
    """Seconds of training: from the end of the first step to the last, without evaluations of the averaged model."""
    step_s: float
    """Mean seconds of a step of the slowest rank, without the first steps."""
    waited_s: float | None
    """Seconds of a step in which a rank waits for others or for its messages, the mean over ranks.
    Null for a script's own DDP without the hook."""
    step_bytes: float
    """Bytes that the busiest rank sends in a step."""
    arrived_s: float | None = None
    """Seconds of training until the last rank reached the target; null if a rank did not, or without a target."""
    last_value: float | None = None
    """Last value of the target's quantity, at the rank where it is worst."""
    cpu_wait: float | None = None
    """Share of the time in which a rank was ready to compute but had no core, at the rank where it is highest."""
    other_cores: float | None = None
    """Only in older documents, in place of `cpu_wait`: cores that other programs kept busy meanwhile."""


class RateTrial(Document):
    """A run that tries a learning rate and options for a variant, before its repetitions (`--lr` or `--trials`).

    `arrived_s` and `last_value` are as in `ScriptRun`. If the run has failed, both are null and `error` says why.
    """

    lr: str
    """A learning rate such as `0.1`, or a factor of the script's own rate such as `x3`."""
    options: dict[str, int | float | str] = Field(default={})
    """Values of the method's options that a search can change."""
    arrived_s: float | None
    last_value: float | None
    error: str | None = None


class ScriptVariant(Document):
    """One way to run the script, and its runs."""

    name: str
    variables: dict[str, str]
    """Environment variables that select this variant; after trials, they include the settings of the best one."""
    method: str = ""
    """The method as `decentral.wrap` described it, such as `DDP(...)`; empty before the first run."""
    momentum: float | None = None
    """The largest momentum of the optimizer and the method, inner or outer; null in older documents."""
    transport: str | None = None
    """What carried its messages; null if it sends none."""
    error: str | None = None
    """Why no further runs were made; null if none failed."""
    trials: list[RateTrial] = Field(default_factory=list)
    runs: list[ScriptRun] = Field(default_factory=list)


class SpeedRatio(Document):
    """Speed-up of a variant over the baseline, with its confidence interval; see `PairedRatio`."""

    median: float | None
    """Null if it is infinite, because the baseline did not reach the target."""
    low: float | None
    """0 if there are too few repetitions for an interval; null if it is infinite."""
    high: float | None
    pairs: int
    finding: Finding


class ScriptComparison(Document):
    """Runs of one command in several variants."""

    command: list[str]
    target: str | None
    """What a run had to reach, such as `accuracy ≥ 0.9`."""
    repetitions: int
    """Repetitions that were asked for."""
    ranks: int
    hosts: int
    cores: int
    """Cores that a rank may use on its host."""
    network: str | None = None
    """The value of `--emulate`; null without that flag."""
    trials: int | None = None
    """The value of `--trials`; null without that flag."""
    variants: list[ScriptVariant]
    baseline: str | None
    """Variant that the others are compared with; null if none has finished a run."""
    ratios: dict[str, SpeedRatio]
    """Speed-up over the baseline, by the name of each other variant."""
    notes: list[str]
    """Caveats about the measurements, such as repetitions that scatter."""
    versions: dict[str, str]


def read_script_comparison(folder: Path) -> ScriptComparison:
    """Read the document in a run folder.

    Raises:
        ConfigError: the file cannot be read, or has other content.
    """
    path = folder / DOCUMENT_FILE
    try:
        return ScriptComparison.model_validate_json(path.read_bytes())
    except (OSError, ValidationError) as error:
        raise ConfigError(
            f"{path}: not the output of `decentral compare`; give the folder of a finished comparison"
        ) from error
