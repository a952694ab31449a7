"""A plan: the groups of nodes that average together, as lines for the user and as a file that can be edited."""

import json
from collections.abc import Sequence
from itertools import combinations, groupby
from pathlib import Path
from typing import Literal
from zlib import crc32

import networkx as nx
from pydantic import Field, ValidationError

from decentral.config.section import Section
from decentral.config.text_encoding import NoTextError, decode
from decentral.config.values import RefusedError
from decentral.errors import ConfigError

PLAN_FILE, SUFFIXES = "plan.yaml", (".yaml", ".yml")
LISTED_GROUPS = 8


class PlannedGroup(Section):
    """One stream."""

    nodes: list[int] = Field(min_length=1)
    """The members."""
    bits: Literal[16, 8, 4, 2, 1] | None = None
    """Bits of a number; by default the method's."""
    mbit_s: float | None = None
    """Rate of its slowest link, for the reader."""
    ms: float | None = None
    """Its longest latency one way, for the reader."""

    def describe_links(self) -> str:
        """Describe the slowest link, such as `: 20 Mbit/s, 15 ms`."""
        parts = {"Mbit/s": self.mbit_s, "ms": self.ms, "bits": self.bits}
        known = ", ".join(f"{value:g} {unit}" for unit, value in parts.items() if value)
        return known and f": {known}"


class Plan(Section):
    """The streams of a job, the fastest first."""

    nodes: int = Field(ge=1)
    """Number of nodes."""
    groups: list[PlannedGroup] = Field(min_length=1)
    """They may overlap, and must connect all nodes."""
    spares: list[tuple[int, int]] = Field([])
    """Links that become streams while a node is dead with which both ends share one."""
    source: str = "a file"
    """Where rates and latencies came from, for the reader."""

    @classmethod
    def parse(cls, text: str, name: str = "the plan") -> "Plan":
        """Read what `to_yaml` writes; a group may be just a list of nodes.

        Raises:
            ConfigError: the text is no plan, or its groups do not connect the nodes.
        """
        from decentral.config.strict_yaml import parse_yaml

        try:
            tree, _ = parse_yaml(text)
            if isinstance(tree, dict) and isinstance(groups := tree.get("groups"), list):
                tree["groups"] = [{"nodes": group} if isinstance(group, list) else group for group in groups]
            plan = cls.model_validate(tree)
        except RefusedError as error:
            raise ConfigError(f"{name}: {error}") from error
        except ValidationError as error:
            fault = error.errors()[0]
            where = ".".join(map(str, fault["loc"])) or "its content"
            raise ConfigError(
                f"{name}: {where}: {fault['msg']}; required: a plan, such as {{nodes: 3, groups: [[0, 1], [1, 2]]}}"
            ) from error
        plan._check(name)
        return plan

    @classmethod
    def read(cls, path: Path) -> "Plan":
        """Read a file; raises as `parse` does."""
        try:
            return cls.parse(decode(path.read_bytes()), str(path))
        except (OSError, NoTextError) as error:
            raise ConfigError(f"{path}: cannot be read ({getattr(error, 'strerror', 'no text')})") from error

    def _check(self, name: str) -> None:
        for members in [*(group.nodes for group in self.groups), *map(list, self.spares)]:
            if len({*members}) < len(members) or not all(0 <= node < self.nodes for node in members):
                required = f"different nodes from 0 to {self.nodes - 1}"
                raise ConfigError(f"{name}: found the group {members}; required: {required}")
        if apart := sorted({*range(self.nodes)} - nx.node_connected_component(self.build_graph(with_spares=False), 0)):
            raise ConfigError(f"{name}: found no chain of groups from node 0 to node {apart[0]}; add one to join them")

    def to_yaml(self) -> str:
        """Return the text of its file."""
        lines = [
            "# Use this file as `topology`. A group may also have `bits`; source, mbit_s and ms are informational."
        ]
        lines += [f"nodes: {self.nodes}", f"source: {json.dumps(self.source)}", "groups:"]
        for group in self.groups:
            values = group.model_dump(exclude_none=True).items()
            lines.append(f"  - {{{', '.join(f'{key}: {value}' for key, value in values)}}}")
        return "\n".join([*lines, *([f"spares: {[*map(list, self.spares)]}"] if self.spares else []), ""])

    @property
    def fingerprint(self) -> int:
        """CRC of all that changes a run."""
        return crc32(repr([(sorted(group.nodes), group.bits) for group in self.groups] + self.spares).encode())

    def build_graph(self, with_spares: bool = True) -> nx.Graph:
        """Return the links that the groups need."""
        graph = nx.empty_graph(self.nodes)
        graph.add_edges_from(self.spares if with_spares else ())
        graph.add_edges_from(edge for group in self.groups for edge in combinations(group.nodes, 2))
        return graph

    def describe(self) -> list[str]:
        """Return a few lines; in a large job, one for each size of groups."""
        degree, count = max(degree for _, degree in self.build_graph().degree), len(self.groups)
        kind = "one stream, an all-reduce" if count == 1 else f"{count} streams"
        kind += f" and {len(self.spares)} spare link{'s' * (len(self.spares) > 1)}" if self.spares else ""
        lines = [f"plan from {self.source}: {kind}; a node has up to {degree} of {self.nodes - 1} others as neighbors"]
        if count <= LISTED_GROUPS:
            lines += [f"  nodes {_name_nodes(group.nodes)}{group.describe_links()}" for group in self.groups]
            return lines + [f"  nodes {_name_nodes(pair)}: a spare link" for pair in self.spares]
        by_size = groupby(sorted(self.groups, key=lambda group: -len(group.nodes)), lambda group: len(group.nodes))
        for size, groups in ((size, [*groups]) for size, groups in by_size):
            rates = [group.mbit_s for group in groups if group.mbit_s]
            span = " to ".join(dict.fromkeys(f"{end(rates):g}" for end in (min, max))) if rates else ""
            lines.append(f"  {len(groups)} of {size} nodes{f', {span} Mbit/s' if span else ''}")
        return lines


def _name_nodes(nodes: Sequence[int]) -> str:
    """Name them in runs, such as `0-3, 7`."""
    runs = [[*run] for _, run in groupby(enumerate(sorted(nodes)), lambda pair: pair[1] - pair[0])]
    return ", ".join(f"{run[0][1]}-{run[-1][1]}" if len(run) > 2 else ", ".join(str(n) for _, n in run) for run in runs)
