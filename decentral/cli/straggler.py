"""`--straggler node=3,slowdown=10`: a short form of the file's `stragglers:` section, which it overrides."""

from collections.abc import Sequence

from decentral.cli.options import add_override
from decentral.errors import ConfigError

SECTION_KEYS = {"node": "node", "slowdown": "slowdown", "cpu": "cpu", "stall": "lasting_s", "every": "every_s"}
"""Keys of the option, and the keys of the section that they set."""
_FORM = (
    "required: node=I,slowdown=F, node=I,cpu=FRACTION or node=I,stall=SECONDS,every=SECONDS, such as --straggler "
    "node=3,slowdown=10"
)


def add_straggler_override(overrides: Sequence[str], given: Sequence[str] | None) -> list[str]:
    """Return the overrides, with one more for the stragglers of the command line if there are any.

    Raises:
        ConfigError: a straggler is malformed, or the overrides set stragglers too.
    """
    if not given:
        return [*overrides]
    return add_override(overrides, "stragglers", f"[{', '.join(map(_parse_straggler, given))}]", "--straggler")


def _parse_straggler(text: str) -> str:
    """Convert the value of one `--straggler` into inline YAML."""
    pairs = [part.partition("=")[::2] for part in text.split(",")]
    keys = sorted(key.strip() for key, _ in pairs)
    try:
        numbers = [float(value) for _, value in pairs]
    except ValueError as error:
        raise ConfigError(f"--straggler {text}: found a value that is not a number; {_FORM}") from error
    if keys not in (["node", "slowdown"], ["cpu", "node"], ["every", "node", "stall"]):
        raise ConfigError(f"--straggler {text}: found {', '.join(keys) or 'nothing'}; {_FORM}")
    entries = zip(pairs, numbers, strict=True)
    return "{" + ", ".join(f"{SECTION_KEYS[key.strip()]}: {number:g}" for (key, _), number in entries) + "}"
