"""Environment variables that replace what a script gives `decentral.wrap`, so that one script runs in several ways."""

import json
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

from decentral.config.loading import validate_sections
from decentral.config.notices import print_stderr
from decentral.config.strict_yaml import RefusedError, one_line, parse_yaml
from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.settings import prefix_errors_with_key, resolve_plain_method
from decentral.integrations.loop.measurement.step_log import Measurement
from decentral.runtime.launch.world import World
from decentral.topology import gallery

ALGORITHM = "DECENTRAL_ALGORITHM"
TOPOLOGY = "DECENTRAL_TOPOLOGY"
RATE = "DECENTRAL_LR"
MEASUREMENT, EMULATE = "DECENTRAL_MEASUREMENT", "DECENTRAL_EMULATE"
"""Set by `decentral compare`."""
_FACTOR = re.compile(r"x(.+)|(.+)x", re.IGNORECASE)


@dataclass(frozen=True)
class Overrides:
    """What replaces the arguments of a script; None leaves them.

    Attributes:
        rate: learning rate in place of that of the optimizer's first group; the others keep their ratio to it.
        rate_factor: multiplies all learning rates.
    """

    algorithm: Any = None
    topology: Any = None
    rate: float | None = None
    rate_factor: float = 1.0
    measurement: Measurement | None = None

    @classmethod
    def parse(cls, variables: Mapping[str, str]) -> "Overrides":
        """Read them from variables.

        Raises:
            ConfigError: a value is not YAML, an unknown name or out of bounds.
        """
        algorithm = _parse(variables, ALGORITHM, check_algorithm)
        topology = _parse(variables, TOPOLOGY, check_topology)
        try:
            rate, factor = parse_rate(variables.get(RATE, ""))
        except ConfigError as error:
            raise ConfigError(f"{RATE}: {error}") from error
        text = variables.get(MEASUREMENT)
        return cls(algorithm, topology, rate, factor, Measurement.from_json(text) if text else None)

    @classmethod
    def of_job(cls, world: World) -> "Overrides":
        """Read those of rank 0 on all ranks, since some launchers pass variables to ranks on their own host only.

        Raises:
            SystemExit: a value is invalid; rank 0 says so in one line.
        """
        names = (ALGORITHM, TOPOLOGY, RATE, MEASUREMENT)
        own = {name: os.environ[name] for name in names if os.environ.get(name, "").strip()}
        try:
            return cls.parse(json.loads(world.broadcast_text("overrides", json.dumps(own))))
        except ConfigError as error:
            if world.rank == 0:
                print_stderr(str(error))
            raise SystemExit(error.exit_code) from error

    def apply(self, arguments: dict[str, Any], optimizer: Optimizer) -> dict[str, Any]:
        """Return the arguments of `Session.wrap` in place of a script's."""
        changed = dict(arguments)
        if self.algorithm is not None:
            changed |= {"algorithm": self.algorithm, "compression": None}  # that of the script is for its algorithm
        if self.topology is not None:
            changed["topology"] = self.topology
        if (factor := self._compute_factor(optimizer)) != 1:
            changed["rate_factor"] = factor
        return changed

    def describe(self, arguments: Mapping[str, Any]) -> str:
        """Describe what replaces which of a script's arguments, in one line; empty if nothing does."""
        changes = {}  # by variable
        if self.algorithm is not None:
            changes[ALGORITHM] = f"algorithm {_format(self.algorithm)} in place of {_format(arguments['algorithm'])}"
        if self.topology is not None:
            changes[TOPOLOGY] = f"topology {_format(self.topology)} in place of {_format(arguments['topology'])}"
        if self.rate is not None:
            changes[RATE] = f"learning rate {self.rate:g}"
        elif self.rate_factor != 1:
            changes[RATE] = f"learning rates times {self.rate_factor:g}"
        return f"{', '.join(changes.values())} (by {', '.join(changes)})" if changes else ""

    def _compute_factor(self, optimizer: Optimizer) -> float:
        if self.rate is None:
            return self.rate_factor
        first = optimizer.param_groups[0]
        own = float(first.get("initial_lr", first.get("lr", 0.0)))  # a scheduler with warm-up may have set lr to 0
        if own <= 0:
            raise ConfigError(f"found {RATE}={self.rate:g} for an optimizer with rate {own:g}; give a factor, as x0.3")
        return self.rate / own


def check_algorithm(value: Any) -> None:
    """Raise ConfigError if a value is no algorithm that `wrap` takes."""
    if resolve_plain_method(value, None) is None:
        with prefix_errors_with_key():
            validate_sections(algorithm=value)


def check_topology(value: Any) -> None:
    """Raise ConfigError if a value is no topology."""
    with prefix_errors_with_key():
        gallery.check_name(validate_sections(topology=value).topology.name, Path())


def read_emulation(variables: Mapping[str, str]) -> Any:
    """Return what replaces `transport.emulate` of `decentral.init`, or None; raises ConfigError if it is invalid."""

    def check(value: Any) -> None:
        network = validate_sections(transport={"emulate": value}).transport.emulate
        if isinstance(value, str) and network is not None and not Path(value).is_file():
            network.read(2)  # only a matrix depends on the number of nodes

    return _parse(variables, EMULATE, check)


def _parse(variables: Mapping[str, str], name: str, check: Callable[[Any], None]) -> Any:
    """Return the value of a variable; None if it is not set."""
    if (text := variables.get(name)) is None:
        return None
    try:
        value, _ = parse_yaml(text)
        check(value)
    except (RefusedError, ConfigError) as error:
        raise ConfigError(f"{name}={one_line(text)}: {error}") from error
    return value


def parse_rate(text: str) -> tuple[float | None, float]:
    """Return a learning rate, if the text is one, and a factor.

    Raises:
        ConfigError: the text is neither.
    """
    if not text.strip():
        return None, 1.0
    factor = _FACTOR.fullmatch(text.strip())
    try:
        number = float((factor[1] or factor[2]) if factor else text)
    except ValueError:
        number = 0.0
    if not 0 < number < inf:
        raise ConfigError(f"found {one_line(text)}; required: a learning rate, as 0.1, or a factor, as x0.3")
    return (None, number) if factor else (number, 1.0)


def _format(value: Any) -> str:
    """Format a section as in YAML on one line."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_format(each)}" for key, each in value.items()) + "}"
    return value.__name__ if isinstance(value, type) else one_line(str(value))
