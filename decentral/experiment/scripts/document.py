"""The record of the runs of a user's program; `results.build_comparison` makes a comparison of it."""

from pathlib import Path

from pydantic import Field, ValidationError

from decentral.errors import ConfigError
from decentral.experiment.results.document import Document
from decentral.experiment.results.paired_ratio import Finding

DOCUMENT_FILE = "script-comparison.json"
"""Name of the document in a run folder."""


class ScriptRun(Document):
    """One run of the command that has ended well."""

    repetition: int
    steps: int
    """Steps of each rank."""
    seconds: float
    """Seconds of training: from the end of the first step to the last, without evaluations of the averaged model."""
    step_s: float
    """Mean seconds of a step of the slowest rank, without the first steps."""
    waited_s: float
    """Seconds of a step in which a rank waits for others or for its messages, the mean over ranks."""
    step_bytes: float
    """Bytes that the busiest rank sends in a step."""
    arrived_s: float | None = None
    """Seconds of training until the last rank reached the target; null if one did not, or there is none."""
    last_value: float | None = None
    """Last value of the worst rank."""
    other_cores: float | None = None
    """Cores that other programs kept busy meanwhile; null if not known."""


class RateTrial(Document):
    """A run with settings that were tried before the comparison."""

    lr: str
    options: dict[str, int | float | str] = Field(default={})
    """Those of the method that a search has moved or could move."""
    arrived_s: float | None
    last_value: float | None
    error: str | None = None


class ScriptVariant(Document):
    """One way to run the script, and its runs."""

    name: str
    variables: dict[str, str]
    """Environment variables that make the script run so."""
    method: str = ""
    """What the script said that it trains by."""
    transport: str | None = None
    """What carried its messages; null if it sends none."""
    error: str | None = None
    """Why no further runs were made; null if none failed."""
    trials: list[RateTrial] = Field(default_factory=list)
    runs: list[ScriptRun] = Field(default_factory=list)


class SpeedRatio(Document):
    """How many times as fast as the baseline a variant is."""

    median: float | None
    """Null if infinite: the baseline did not arrive."""
    low: float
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
    """What `--emulate` said; null without it."""
    trials: int | None = None
    """What `--trials` said; null without it."""
    variants: list[ScriptVariant]
    baseline: str | None
    """Variant that the others are compared with; null if none has finished a run."""
    ratios: dict[str, SpeedRatio]
    """By the name of each other variant: the speed-ups of the comparison."""
    notes: list[str]
    """Why the figures may not mean what they seem to."""
    versions: dict[str, str]


def read_script_comparison(folder: Path) -> ScriptComparison:
    """Read the document in a run folder.

    Raises:
        ConfigError: it cannot be read, or is none.
    """
    path = folder / DOCUMENT_FILE
    try:
        return ScriptComparison.model_validate_json(path.read_bytes())
    except (OSError, ValidationError) as error:
        raise ConfigError(
            f"{path}: not what `decentral compare` writes; give the folder of one that finished"
        ) from error
