"""Finds the attributes of a graph that give its edges' bandwidths and latencies, and the units of their numbers.

Known are our own `rate` and `latency`; Topology Zoo's `LinkSpeedRaw`, `LinkSpeed`, `Latitude` and `Longitude`;
SNDlib's `capacity`; TopoHub's `dist`; and any usual name whose unit is stated: by the value (`10ms`), by the name
(`delay_ms`), by an attribute of the graph, as FNSS writes it (`delay_unit`), or by the title of a table. Without these,
an attribute counts if it would as the column of a table of bandwidths.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from math import asin, cos, radians, sin, sqrt
from typing import Any

import networkx as nx

from decentral.config.link_tables.cells import is_amount, is_empty
from decentral.config.link_tables.headings import (
    are_round_trips,
    find_common_unit,
    has_name,
    has_unit,
    is_other_measure,
    list_units,
)
from decentral.config.units import (
    FIBER_KM_PER_S,
    LENGTHS,
    RATES,
    TIMES,
    Quantity,
    explain_bytes,
    parse_quantity,
    split_amount,
)
from decentral.errors import ConfigError, suggest_name
from decentral.topology.files.file_graph import NOTES, list_attributes
from decentral.topology.link_keys import BANDWIDTH, LATENCY, LinkKey

EARTH_RADIUS_KM = 6371.0

_QUANTITIES = {BANDWIDTH: (RATES,), LATENCY: (TIMES, LENGTHS)}

_KNOWN_NAMES: dict[Quantity, dict[str, str | None]] = {
    RATES: {
        "rate": "bit/s",
        "linkspeedraw": "bit/s",
        "linkspeed": None,
        "capacity": "Mbit/s",
        "bandwidth": None,
        "bw": None,
    },
    TIMES: {"latency": "s", "delay": None},
    LENGTHS: {"dist": "km", "distance": None, "length": None},
}
"""In lower case and in the order of precedence, each with the unit that its numbers have by convention."""

_SNDLIB_CAPACITY = "preinstalledcapacity"
_COORDINATES = (("latitude", "longitude"), ("lat", "lon"))
ZOO_SPEED, ZOO_PREFIX = "LinkSpeed", "LinkSpeedUnits"


@dataclass(frozen=True)
class LinkSource:
    """An attribute of edges that gives a bandwidth, a latency or a length."""

    attribute: str
    quantity: Quantity
    unit: str | None  # of numbers without one; None if nothing states it
    is_unit_assumed: bool = False  # by convention, or from a title
    is_round_trip: bool = False
    rivals: tuple[str, ...] = ()  # other attributes that may as well be meant

    def read(self, data: Mapping[str, Any]) -> float | None:
        """Return the bits per second or the seconds one way of an edge's data; None if it has no value.

        Raises:
            MissingUnitError: the value is a number whose unit nothing states.
            ValueError: the value is invalid.
        """
        value = data.get(self.attribute)
        if value is None or is_empty(str(value).strip()):
            return None
        unit = f"{data[ZOO_PREFIX]}bit" if self.attribute == ZOO_SPEED and data.get(ZOO_PREFIX) else self.unit
        number = parse_quantity(str(value), self.quantity, self.quantity.find_factor(unit or ""))
        return number / 2 if self.is_round_trip else number


def parse_key_value(value: str | float, name: str, key: LinkKey) -> float:
    """Return the value or the default of the key `name`. A number has the key's unit, else bit/s or seconds.

    Raises:
        ConfigError: the value is invalid.
    """
    quantities = _QUANTITIES[name]
    for quantity in quantities:
        try:
            return parse_quantity(str(value), quantity, quantity.find_factor(key.unit) if key.unit else 1.0)
        except ValueError:
            continue
    raise ConfigError(f"found {value!r}; required: {quantities[0].example}{explain_bytes(str(value))}", key.path)


def find_sources(graph: nx.Graph, name: str, key: LinkKey, *, predates_checks: bool = False) -> list[LinkSource]:
    """Return the attributes for `BANDWIDTH` or `LATENCY`; an edge takes its value from the first that it has.

    Args:
        predates_checks: True for a stored run of release 0.5, which keeps its links: only the known names count.

    Raises:
        ConfigError: the key names an unknown unit, or an attribute that no edge has.
    """
    quantities = [quantity for quantity in _QUANTITIES[name] if key.unit is None or quantity.find_factor(key.unit)]
    if not quantities:
        units = "bit, kbit, mbit or gbit" if name == BANDWIDTH else "s, ms, us, or km of fiber"
        raise ConfigError(f"found the unit {key.unit!r}; required: {units}", key.path)
    if key.value is not None:
        return []
    attributes = list_attributes(graph)
    sources = []
    for quantity in _QUANTITIES[name]:
        known = _list_known_sources(graph, attributes, quantity, predates_checks)
        sources += known if known or predates_checks else _list_described_sources(graph, attributes, quantity)
    if key.attribute is not None:
        if key.attribute not in attributes:
            hint = suggest_name(key.attribute, attributes) if attributes else "; they have no attributes"
            raise ConfigError(f"no edge has the attribute {key.attribute!r}{hint}", key.path)
        named = [source for source in sources if source.attribute == key.attribute and not source.rivals]
        sources = named[:1] if named and not key.unit else [_build_source(graph, key.attribute, quantities[0])]
    if key.unit:
        sources = [
            replace(source, unit=key.unit, is_unit_assumed=False) if source.quantity in quantities else source
            for source in sources
        ]
    if predates_checks:
        sources = [replace(source, is_unit_assumed=False, is_round_trip=False) for source in sources]
    return sources


def _list_known_sources(graph: nx.Graph, attributes: list[str], quantity: Quantity, predates: bool) -> list[LinkSource]:
    # TopoHub computes `dist` from the coordinates, also where these are the pixels of a drawing.
    has_convention = predates or quantity is not LENGTHS or not has_pixels(graph)
    return [
        _build_source(graph, attribute, quantity, unit if has_convention else None, reads_notes=not predates)
        for word, unit in _KNOWN_NAMES[quantity].items()
        for attribute in attributes
        if [part.lower() for part in _split_name(attribute) if not quantity.find_factor(part)] == [word]
    ]


def _list_described_sources(graph: nx.Graph, attributes: list[str], quantity: Quantity) -> list[LinkSource]:
    """Return the first attribute whose name or values describe a quantity, with any others as its rivals."""
    described = [attribute for attribute in attributes if _describes(graph, attribute, quantity)]
    if not described:
        return []
    is_of_sndlib = "".join(_split_name(described[0])).lower() == _SNDLIB_CAPACITY
    source = _build_source(graph, described[0], quantity, "Mbit/s" if is_of_sndlib else None)
    return [replace(source, rivals=tuple(described[1:]))]


def _describes(graph: nx.Graph, attribute: str, quantity: Quantity) -> bool:
    """Return whether numbers have a name such as `avg_rtt` or `Mbit/s`, or all edges a value such as `100Mbps`."""
    if is_other_measure(attribute):
        return False
    values = (str(value).strip() for *_, value in graph.edges(data=attribute))
    # Many things besides latencies are measured in seconds or meters.
    is_unit = has_unit(quantity, attribute) and (quantity is RATES or len(_split_name(attribute)) == 1)
    if has_name(quantity, attribute) or is_unit:
        return any(map(is_amount, values))
    return all((amount := split_amount(value)) and quantity.find_factor(amount.unit) for value in values)


def _build_source(
    graph: nx.Graph, attribute: str, quantity: Quantity, usual_unit: str | None = None, *, reads_notes: bool = True
) -> LinkSource:
    notes = graph.graph.get(NOTES, ()) if reads_notes else ()
    stated = _find_stated_unit(graph, attribute, quantity)
    unit = stated or find_common_unit(quantity, notes, after_numbers=False) or usual_unit
    try:
        is_round_trip = quantity is TIMES and are_round_trips(attribute, notes)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    is_assumed = not stated and not attribute.startswith(ZOO_SPEED)
    return LinkSource(attribute, quantity, unit, is_assumed, is_round_trip)


def _split_name(attribute: str) -> list[str]:
    return re.findall(r"[^\W_]+(?:/\w+)?", attribute)


def _find_stated_unit(graph: nx.Graph, attribute: str, quantity: Quantity) -> str | None:
    declared = graph.graph.get("distance_unit" if quantity is LENGTHS else f"{attribute}_unit")
    if declared is not None:  # also a unit that we do not know, which must not give way to the conventional one
        return str(declared)
    # Also a unit that is ambiguous must not give way.
    unclear = [part for part in _split_name(attribute) if quantity is RATES and explain_bytes(part)]
    return next(iter([*list_units(quantity, attribute), *unclear]), None)


def find_coordinates(graph: nx.Graph) -> tuple[str, ...]:
    """Return the nodes' attributes for latitude and longitude; empty if they have none."""
    names = {str(name).lower(): name for data in graph.nodes.values() for name in data}
    return next((tuple(map(names.__getitem__, pair)) for pair in _COORDINATES if set(pair) <= names.keys()), ())


def has_pixels(graph: nx.Graph) -> bool:
    """Return whether the nodes' coordinates are no degrees. Some of SNDlib's networks have those of a drawing."""
    if coordinates := find_coordinates(graph):
        places = [[data.get(name) for name in coordinates] for data in graph.nodes.values()]
    elif "demands" in graph.graph:  # TopoHub's JSON, with longitude and latitude as `pos`
        places = [pos[::-1] for _, pos in graph.nodes(data="pos") if isinstance(pos, list)]
    else:
        return False
    limits = (pair for place in places for pair in zip(place, (90, 360), strict=False))
    return any(isinstance(degrees, int | float) and abs(degrees) > limit for degrees, limit in limits)


def compute_fiber_latency(ends: Iterable[Mapping[str, Any]], coordinates: tuple[str, ...]) -> float | None:
    """Return the seconds that light takes in fiber along the great circle; None if a node has no valid place."""
    try:
        (lat1, lon1), (lat2, lon2) = ([radians(float(data[name])) for name in coordinates] for data in ends)
    except (KeyError, TypeError, ValueError):
        return None
    if not all(abs(lat) <= radians(90) and abs(lon) <= radians(360) for lat, lon in ((lat1, lon1), (lat2, lon2))):
        return None
    haversine = sin((lat2 - lat1) / 2) ** 2 + cos(lat1) * cos(lat2) * sin((lon2 - lon1) / 2) ** 2
    return 2 * EARTH_RADIUS_KM * asin(sqrt(min(haversine, 1.0))) / FIBER_KM_PER_S
