"""Gives the edges of a user's graph a `rate` in bit/s and a `latency` in seconds, from whichever attributes they have.

Parallel links add their bandwidths, and have the largest of their latencies. Two directions have the values of the
slower one. Missing and invalid values raise nothing here, since most runs need none: `edge_links` refuses them.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import networkx as nx

from decentral.config.units import LENGTHS, RATES, TIMES, MissingUnitError, explain_bytes
from decentral.errors import ConfigError
from decentral.topology.edge_links import DOUBT, FAULT, LINK_ATTRIBUTES, name_edge
from decentral.topology.files.file_graph import PARALLEL, REVERSE
from decentral.topology.link_keys import BANDWIDTH, LATENCY, LinkKey, LinkKeys
from decentral.topology.link_sources import (
    ZOO_PREFIX,
    ZOO_SPEED,
    LinkSource,
    compute_fiber_latency,
    find_coordinates,
    find_sources,
    has_pixels,
    parse_key_value,
)

Edge = tuple[Any, Any]

PLAUSIBLE = {RATES: (16e3, 1e12), TIMES: (0.0, 1.0), LENGTHS: (0.0, 1.0)}
"""The bits per second and the seconds of a link, from the first to below the second, if its unit is only assumed."""


class LinkedGraph(NamedTuple):
    """A graph whose `rate` and `latency` are floats, and how they were found."""

    graph: nx.Graph
    note: str  # which attribute was read in which unit; empty if none was
    used: frozenset[str]  # attributes of edges and nodes; with `PARALLEL` if parallel links were added up
    is_complete: bool  # whether all edges have a bandwidth, and no value is invalid
    is_implausible: bool  # whether an assumed unit gives a value that no link has


def attach_links(
    graph: nx.Graph,
    keys: LinkKeys,
    only: Collection[str] | None = None,
    *,
    is_file: bool = False,
    predates_checks: bool = False,
) -> LinkedGraph:
    """Return a copy of a simple graph with the bandwidths and latencies of its edges.

    Args:
        only: the attributes that may be read; None for all.
        is_file: whether the graph is that of a data file, whose `rate` and `latency` may have other units than ours.
        predates_checks: True for a stored run of release 0.5, which keeps the links that it had.

    Raises:
        ConfigError: a key is invalid, or does not fit the graph.
    """
    linked = graph.copy()
    linked.graph.pop(FAULT, None)
    linked.graph.pop(DOUBT, None)
    for data in linked.edges.values():
        for attribute in LINK_ATTRIBUTES:
            data.pop(attribute, None)
    readers = [_Reader(graph, name, keys.get(name), only, is_file, predates_checks) for name in (BANDWIDTH, LATENCY)]
    for reader, attribute in zip(readers, LINK_ATTRIBUTES, strict=True):
        nx.set_edge_attributes(linked, reader.values, attribute)
    if fault := readers[0].fault or readers[1].fault:
        linked.graph[FAULT] = fault
    if readers[1].doubt and not readers[1].values and not predates_checks:
        linked.graph[DOUBT] = readers[1].doubt
    note = "; ".join(reader.describe() for reader in readers if reader.values)
    used = frozenset().union(*(reader.used for reader in readers))
    is_implausible = any(reader.is_implausible for reader in readers)
    return LinkedGraph(linked, note, used, not fault and not readers[0].missing, is_implausible)


class _Reader:
    """Reads one of the two quantities at all edges of a graph."""

    def __init__(
        self,
        graph: nx.Graph,
        name: str,
        key: LinkKey | None,
        only: Collection[str] | None,
        is_file: bool,
        predates: bool,
    ) -> None:
        self._graph = graph
        self._name = name
        self._key = key or LinkKey(())
        sources = find_sources(graph, name, self._key, predates_checks=predates)
        self._sources = [source for source in sources if only is None or source.attribute in only]
        uses_places = name == LATENCY and only is None and self._key.attribute is None and self._key.value is None
        self._has_pixels = name == LATENCY and not predates and has_pixels(graph)
        self._coordinates = find_coordinates(graph) if uses_places and not self._has_pixels else ()
        self._is_file = is_file
        default = self._key.default if self._key.value is None else self._key.value
        self._default = None if default is None else parse_key_value(default, name, self._key)
        self._origins: dict[str, None] = {}
        self.used: set[str] = set()
        self.fault = ""
        self.doubt = ""
        self.is_implausible = False
        values = {edge: self._read_edge(edge) for edge in graph.edges if edge[0] != edge[1]}
        self.values = {edge: value for edge, value in values.items() if value is not None}
        self.missing = len(values) - len(self.values)

    def describe(self) -> str:
        """Describe the range of the values, and where they come from."""
        scale, unit = (1e-6, "Mbit/s") if self._name == BANDWIDTH else (1e3, "ms")
        ends = dict.fromkeys(f"{float(f'{end(self.values.values()) * scale:.3g}'):,g}" for end in (min, max))
        text = f"{self._name} {' to '.join(ends)} {unit}, from {', else '.join(self._origins)}"
        text += ", parallel links added up" if PARALLEL in self.used else ""
        return text + (
            f", none at {self.missing:,} of {self.missing + len(self.values):,} edges" if self.missing else ""
        )

    def _read_edge(self, edge: Edge) -> float | None:
        data = self._graph.edges[edge]
        directions = [[data, *data.get(PARALLEL, ())], data.get(REVERSE)]
        if self._graph.is_directed() and (back := self._graph.get_edge_data(*edge[::-1])) is not None:
            directions.append([back, *back.get(PARALLEL, ())])
        if self._key.value is not None:
            directions = [[data]]
        of_parallel, of_directions = (sum, min) if self._name == BANDWIDTH else (max, max)
        values = [
            _combine(of_parallel, (self._read_link(edge, link) for link in links)) for links in directions if links
        ]
        value = _combine(of_directions, values)
        if value is not None and self._name == BANDWIDTH and len(directions[0]) > 1:
            self.used.add(PARALLEL)
        return value

    def _read_link(self, edge: Edge, data: Mapping[str, Any]) -> float | None:
        for source in self._sources:
            given = data.get(source.attribute)
            if self._key.default is not None and source.quantity is RATES and _is_zero(given):
                continue
            try:
                value = source.read(data)
                if value is not None:
                    self._check_source(source, given, value)
            except ValueError as error:
                fault = self._describe_fault(edge, source, given, error)
                # `length` and `distance` without a unit are common in graphs that are no networks.
                if source.quantity is LENGTHS and self._key.attribute is None:
                    self.doubt = self.doubt or fault
                    continue
                if self._key.attribute is not None:
                    raise ConfigError(fault, self._key.path) from error
                self.used |= {source.attribute, *source.rivals}  # no notice may call unused what a run is refused for
                self.fault = self.fault or fault
                self.is_implausible |= isinstance(error, _ImplausibleError)
                return None
            if value is not None:
                self._note_source(source, data)
                return value
        ends = (self._graph.nodes[node] for node in edge)
        if self._coordinates and (value := compute_fiber_latency(ends, self._coordinates)) is not None:
            self._origins[
                f"the nodes' `{self._coordinates[0]}` and `{self._coordinates[1]}`, at the speed of light in fiber"
            ] = None
            self.used.update(self._coordinates)
            return value
        if self._default is not None:
            self._origins[f"the key `{self._name}{'.default' if self._key.value is None else ''}`"] = None
        return self._default

    def _note_source(self, source: LinkSource, data: Mapping[str, Any]) -> None:
        self.used.add(source.attribute)
        if source.attribute.startswith(ZOO_SPEED):
            self.used |= {ZOO_SPEED, ZOO_PREFIX}
        if source.attribute == ZOO_SPEED and data.get(ZOO_PREFIX):
            source = replace(source, unit=f"`{ZOO_PREFIX}`")
        elif _has_own_unit(data[source.attribute]):
            source = replace(source, unit=None)
        unit = f" in {source.unit}" if source.unit else ""
        fiber = ", at the speed of light in fiber" if source.quantity is LENGTHS else ""
        self._origins[f"`{source.attribute}`{unit}{fiber}{', halved' if source.is_round_trip else ''}"] = None

    def _check_source(self, source: LinkSource, given: Any, value: float) -> None:
        """Raise ValueError if another attribute may be meant, or if no link has this value of an assumed unit."""
        if source.rivals:
            raise ValueError("several attributes")
        is_ours = source.attribute in LINK_ATTRIBUTES and not self._is_file
        least, above = PLAUSIBLE[source.quantity]
        if source.is_unit_assumed and not (is_ours or _has_own_unit(given) or least <= value < above):
            raise _ImplausibleError

    def _describe_fault(self, edge: Edge, source: LinkSource, given: Any, error: ValueError) -> str:
        found = f"found {str(given)[:40]!r} as `{source.attribute}` at the edge {name_edge(self._graph, *edge)}"
        key = f"topology.{self._name}"
        ignoring = f"; to ignore it, set `{key}: 0`" if self._name == LATENCY else ""
        if source.rivals:
            others = ", ".join(f"`{rival}`" for rival in source.rivals)
            return f"{found}, and also {others}; name one of them as `{key}.attribute`{ignoring}"
        if isinstance(error, _ImplausibleError):
            example = {"Mbit/s": "bit", "bit/s": "mbit", "s": "ms", "km": "m"}.get(source.unit or "", source.unit)
            return f"{found}, which in {source.unit} no link has; name its unit, such as `{key}.unit: {example}`"
        if isinstance(error, MissingUnitError) and source.quantity is LENGTHS and self._has_pixels:
            return f"{found}, but the nodes' coordinates are a drawing's{ignoring}; if it is real, set `{key}.unit`"
        if isinstance(error, MissingUnitError):
            example = {RATES: "mbit", TIMES: "ms", LENGTHS: "km"}[source.quantity]
            unclear = explain_bytes(source.unit or "")
            return f"{found}, without a known unit; name it, such as `{key}.unit: {example}`{unclear}{ignoring}"
        if _is_zero(given):
            return f"{found}; required: {error}; for such edges, set `{key}.default`, such as 100mbit"
        return f"{found}; required: {error}{ignoring}"


class _ImplausibleError(ValueError):
    """A number has no unit, and the one that was assumed gives a value that no link has."""


def _has_own_unit(given: Any) -> bool:
    return str(given).strip()[-1].isalpha()


def _is_zero(given: Any) -> bool:
    return "0" in str(given) and not str(given).strip("0., ")


def _combine(function: Callable[[list[float]], float], values: Iterable[float | None]) -> float | None:
    """Apply a function to some values; return None if one of them is missing."""
    listed = list(values)
    known = [value for value in listed if value is not None]
    return function(known) if len(known) == len(listed) else None
