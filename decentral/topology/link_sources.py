"""Finds the attributes of a graph that give its edges' bandwidths and latencies, and the units of their numbers.

Known are our own `rate` and `latency`; Topology Zoo's `LinkSpeedRaw`, `LinkSpeed`, `Latitude` and `Longitude`;
SNDlib's `capacity`; TopoHub's `dist`; and any usual name whose unit is stated: by the value (`10ms`), by the name
(`delay_ms`), or by an attribute of the graph, as FNSS writes it (`delay_unit`).
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from math import asin, cos, radians, sin, sqrt
from typing import Any

import networkx as nx

from decentral.config.link_tables.cells import Entry, choose_decimal_sign, is_empty, parse_cell
from decentral.config.link_tables.quantities import LATENCIES, RATES, Quantity, explain_bytes
from decentral.errors import ConfigError, suggest_name
from decentral.topology.files.file_graph import list_attributes
from decentral.topology.link_keys import BANDWIDTH, LATENCY, LinkKey

FIBER_KM_PER_S = 200_000.0
EARTH_RADIUS_KM = 6371.0

LENGTHS = Quantity({"(?i:km)": 1 / FIBER_KM_PER_S, "m": 1e-3 / FIBER_KM_PER_S}, "a length such as 50km")
"""Lengths of fiber, as the seconds that light takes."""

_QUANTITIES = {BANDWIDTH: (RATES,), LATENCY: (LATENCIES, LENGTHS)}

_KNOWN_NAMES: dict[str, tuple[tuple[str, Quantity, str | None], ...]] = {
    BANDWIDTH: (
        ("rate", RATES, "bit/s"),
        ("linkspeedraw", RATES, "bit/s"),
        ("linkspeed", RATES, None),
        ("capacity", RATES, "Mbit/s"),
        ("bandwidth", RATES, None),
        ("bw", RATES, None),
    ),
    LATENCY: (
        ("latency", LATENCIES, "s"),
        ("delay", LATENCIES, None),
        ("dist", LENGTHS, "km"),
        ("distance", LENGTHS, None),
        ("length", LENGTHS, None),
    ),
}
"""In lower case and in the order of precedence, each with the unit that its numbers have by convention."""

_COORDINATES = (("latitude", "longitude"), ("lat", "lon"))
ZOO_SPEED, ZOO_PREFIX = "LinkSpeed", "LinkSpeedUnits"


@dataclass(frozen=True)
class LinkSource:
    """An attribute of edges that gives a bandwidth, a latency or a length."""

    attribute: str
    quantity: Quantity
    unit: str | None  # of numbers without one; None if nothing states it

    def read(self, data: Mapping[str, Any]) -> float | None:
        """Return the bits per second or the seconds of an edge's data; None if it has no value.

        Raises:
            MissingUnitError: the value is a number whose unit nothing states.
            ValueError: the value is invalid.
        """
        value = data.get(self.attribute)
        if value is None or is_empty(str(value).strip()):
            return None
        unit = f"{data[ZOO_PREFIX]}bit" if self.attribute == ZOO_SPEED and data.get(ZOO_PREFIX) else self.unit
        return parse_value(value, self.quantity, unit)


def parse_value(value: Any, quantity: Quantity, unit: str | None) -> float | None:
    """Return the bits per second or seconds of a number in `unit`, or of a text with a unit; raises as `read`."""
    cell = Entry(str(value).strip(), "")
    decimal = choose_decimal_sign([cell], None) if isinstance(value, str) else "."
    return parse_cell(cell, quantity, quantity.find_factor(unit) if unit else None, decimal, is_own=False)


def parse_key_value(value: str | float, name: str, key: LinkKey) -> float | None:
    """Return the value or the default of the key `name`. A number has the key's unit, else bit/s or seconds.

    Raises:
        ConfigError: the value is invalid.
    """
    quantities = _QUANTITIES[name]
    for quantity in quantities:
        try:
            return parse_value(value, quantity, key.unit or _KNOWN_NAMES[name][0][2])
        except ValueError:
            continue
    raise ConfigError(f"found {value!r}; required: {quantities[0].example}{explain_bytes(str(value))}", key.path)


def find_sources(graph: nx.Graph, name: str, key: LinkKey) -> list[LinkSource]:
    """Return the attributes for `BANDWIDTH` or `LATENCY`; an edge takes its value from the first that it has.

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
    known = [
        LinkSource(attribute, quantity, _find_stated_unit(graph, attribute, quantity) or unit)
        for word, quantity, unit in _KNOWN_NAMES[name]
        for attribute in attributes
        if _is_named(attribute, word, quantity)
    ]
    if key.attribute is not None:
        if key.attribute not in attributes:
            hint = suggest_name(key.attribute, attributes) if attributes else "; they have no attributes"
            raise ConfigError(f"no edge has the attribute {key.attribute!r}{hint}", key.path)
        other = LinkSource(key.attribute, quantities[0], _find_stated_unit(graph, key.attribute, quantities[0]))
        known = [next((source for source in known if source.attribute == key.attribute), other)]
        return [LinkSource(key.attribute, quantities[0], key.unit)] if key.unit else known
    return [
        replace(source, unit=key.unit) if key.unit and source.quantity in quantities else source for source in known
    ]


def _split_name(attribute: str) -> list[str]:
    return re.findall(r"[^\W_]+(?:/\w+)?", attribute)


def _is_named(attribute: str, word: str, quantity: Quantity) -> bool:
    """Return whether an attribute's name is this word, perhaps with a unit: `Delay`, `delay_ms`, `delay (ms)`."""
    return [part.lower() for part in _split_name(attribute) if not quantity.find_factor(part)] == [word]


def _find_stated_unit(graph: nx.Graph, attribute: str, quantity: Quantity) -> str | None:
    declared = graph.graph.get("distance_unit" if quantity is LENGTHS else f"{attribute}_unit")
    if declared is not None:  # also a unit that we do not know, which must not give way to the conventional one
        return str(declared)
    return next((part for part in _split_name(attribute)[1:] if quantity.find_factor(part)), None)


def find_coordinates(graph: nx.Graph) -> tuple[str, ...]:
    """Return the nodes' attributes for latitude and longitude; empty if they have none."""
    names = {str(name).lower(): name for data in graph.nodes.values() for name in data}
    return next((tuple(map(names.__getitem__, pair)) for pair in _COORDINATES if set(pair) <= names.keys()), ())


def compute_fiber_latency(ends: Iterable[Mapping[str, Any]], coordinates: tuple[str, ...]) -> float | None:
    """Return the seconds that light takes in fiber along the great circle; None if a node has no valid place."""
    try:
        (lat1, lon1), (lat2, lon2) = ([radians(float(data[name])) for name in coordinates] for data in ends)
    except (KeyError, TypeError, ValueError):
        return None
    # Some of SNDlib's networks have the pixels of a drawing under these names.
    if not all(abs(lat) <= radians(90) and abs(lon) <= radians(360) for lat, lon in ((lat1, lon1), (lat2, lon2))):
        return None
    haversine = sin((lat2 - lat1) / 2) ** 2 + cos(lat1) * cos(lat2) * sin((lon2 - lon1) / 2) ** 2
    return 2 * EARTH_RADIUS_KM * asin(sqrt(min(haversine, 1.0))) / FIBER_KM_PER_S
