"""Environment variables that replace what a script gives `decentral.wrap`, so that one script runs in several ways.

The user sets them in the shell, and `decentral compare` sets them for each of its runs. The values of the algorithm
and the topology are YAML, as in an experiment file.
"""

import json
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

from decentral.config.loading import validate_sections
from decentral.config.notices import print_stderr
from decentral.config.values import RefusedError, one_line
from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.settings import prefix_errors_with_key, resolve_plain_method
from decentral.integrations.loop.measurement.step_log import Measurement, Ranks
from decentral.topology import gallery
from decentral.topology.network_graph import name_network

ALGORITHM = "DECENTRAL_ALGORITHM"
TOPOLOGY = "DECENTRAL_TOPOLOGY"
RATE = "DECENTRAL_LR"
MEASUREMENT = "DECENTRAL_MEASUREMENT"
"""The variable by which `decentral compare` tells a script what to measure."""
EMULATE = "DECENTRAL_EMULATE"
"""The variable by which `decentral compare` tells a script which network to emulate."""
_FACTOR = re.compile(r"x(.+)|(.+)x", re.IGNORECASE)
"""A factor of the learning rate, written as x0.3 or 0.3x."""


@dataclass(frozen=True)
class Overrides:
    """The values that replace a script's arguments of `wrap`. A value of None leaves the script's argument.

    Attributes:
        rate: the learning rate of the optimizer's first group; the other groups keep their ratio to the first.
        rate_factor: multiplies all learning rates.
        measurement: what `decentral compare` wants measured, if it has started the script.
        is_emulated: whether it also asks for an emulated network.
    """

    algorithm: Any = None
    topology: Any = None
    rate: float | None = None
    rate_factor: float = 1.0
    measurement: Measurement | None = None
    is_emulated: bool = False

    @classmethod
    def parse(cls, variables: Mapping[str, str]) -> "Overrides":
        """Read the overrides from a mapping of environment variables.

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
        return cls(
            algorithm, topology, rate, factor, Measurement.from_json(text) if text else None, EMULATE in variables
        )

    @classmethod
    def of_job(cls, world: Ranks) -> "Overrides":
        """Return the overrides of rank 0's environment. All ranks call this method together.

        Some launchers pass variables only to the ranks on their own host, so the other ranks' variables are ignored.
        Only its measurement's folder is a rank's own, since each host may run `decentral compare`.

        Raises:
            SystemExit: a value is invalid; rank 0 says so in one line.
        """
        names = (ALGORITHM, TOPOLOGY, RATE, MEASUREMENT, EMULATE)
        variables = {name: os.environ[name] for name in names if os.environ.get(name, "").strip()}
        try:
            common = cls.parse(json.loads(world.broadcast_text("overrides", json.dumps(variables))))
        except ConfigError as error:
            if world.is_first:
                print_stderr(str(error))
            raise SystemExit(error.exit_code) from error
        if common.measurement is None or MEASUREMENT not in variables:
            return common
        folder = Measurement.from_json(variables[MEASUREMENT]).folder
        return replace(common, measurement=replace(common.measurement, folder=folder))

    def apply(self, arguments: dict[str, Any], optimizer: Optimizer) -> dict[str, Any]:
        """Return the keyword arguments for `Session.wrap`: the script's `arguments`, with the overrides applied."""
        changed = dict(arguments)
        if self.algorithm is not None:
            changed |= {"algorithm": self.algorithm, "compression": None}  # the script's suits only its algorithm
        if self.topology is not None:
            changed["topology"] = self.topology
        factor = self._compute_factor(optimizer)
        if factor != 1:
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
        """Return the factor of all learning rates that gives the overridden rate."""
        if self.rate is None:
            return self.rate_factor
        group = optimizer.param_groups[0]
        # A scheduler with warm-up may have set `lr` to 0.
        script_rate = float(group.get("initial_lr", group.get("lr")) or 0.0)
        if script_rate <= 0:
            raise ConfigError(
                f"found {RATE}={self.rate:g} for an optimizer with learning rate {script_rate:g}; give a factor, such "
                "as x0.3"
            )
        return self.rate / script_rate


def check_algorithm(value: Any) -> None:
    """Raise ConfigError unless `value` is a valid argument `algorithm` of `wrap`."""
    if resolve_plain_method(value, None) is None:
        with prefix_errors_with_key():
            validate_sections(algorithm=value)


def check_topology(value: Any) -> None:
    """Raise ConfigError unless `value` is a valid section `topology` with a known name or file."""
    with prefix_errors_with_key():
        gallery.check_name(validate_sections(topology=value).topology.name, Path())


def read_emulation(variables: Mapping[str, str]) -> Any:
    """Return the network that DECENTRAL_EMULATE gives for `transport.emulate` of `decentral.init`; None if it is unset.

    Raises:
        ConfigError: the value is invalid.
    """

    def check(value: Any) -> None:
        network = validate_sections(transport={"emulate": value}).transport.emulate
        if network is not None and network.network is not None:
            name_network(network)  # refuses `graph`, since a script has none yet
        elif isinstance(value, str) and network is not None and not Path(value).is_file():
            network.read(2)  # any number of nodes will do: only a matrix in a file depends on it

    return _parse(variables, EMULATE, check)


def _parse(variables: Mapping[str, str], name: str, check: Callable[[Any], None]) -> Any:
    """Parse the variable `name` as YAML and validate it with `check`; return None if it is not set."""
    if (text := variables.get(name)) is None:
        return None
    from decentral.config.strict_yaml import parse_yaml

    try:
        value, _ = parse_yaml(text)
        check(value)
    except (RefusedError, ConfigError) as error:
        raise ConfigError(f"{name}={one_line(text)}: {error}") from error
    return value


def parse_rate(text: str) -> tuple[float | None, float]:
    """Parse a value of DECENTRAL_LR into `(rate, factor)`.

    "0.1" gives `(0.1, 1.0)`, "x0.3" gives `(None, 0.3)`, and an empty text gives `(None, 1.0)`.

    Raises:
        ConfigError: the text is neither a positive learning rate nor a positive factor.
    """
    if not text.strip():
        return None, 1.0
    factor = _FACTOR.fullmatch(text.strip())
    try:
        number = float((factor[1] or factor[2]) if factor else text)
    except ValueError:
        number = 0.0
    if not 0 < number < inf:
        raise ConfigError(f"found {one_line(text)}; required: a learning rate, such as 0.1, or a factor, such as x0.3")
    return (None, number) if factor else (number, 1.0)


def _format(value: Any) -> str:
    """Format a section as in YAML on one line."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_format(item)}" for key, item in value.items()) + "}"
    return value.__name__ if isinstance(value, type) else one_line(str(value))
