"""The `topology:` section: a graph, the mixing weights on it, and which edges are used in which round."""

from collections.abc import Mapping
from os import PathLike, fspath
from pathlib import Path
from typing import Annotated, Any, Literal
from zlib import crc32

from pydantic import BeforeValidator, Field

from decentral.config.section import ByName, NameShorthand, OpenSection, Section

LISTED_EDGES = "edges"
"""Name of the topology whose edges the experiment lists."""


class Static(Section):
    """All edges in every round."""

    name: Literal["static"] = "static"


class Matchings(Section):
    """One neighbor per round: the matchings of an edge coloring of the graph, in turn."""

    name: Literal["matchings"]


class RandomMatchings(Section):
    """One random neighbor per round: a maximal matching of the graph, resampled in each round."""

    name: Literal["random-matchings"]
    seed: int = Field(0, ge=0, lt=2**31)
    """Seed of the random matchings; all nodes sample the same ones."""


class Matcha(Section):
    """MATCHA, Wang et al. 2019: random matchings within a communication budget. Omit `weights` and `scaling`."""

    name: Literal["matcha"]
    budget: float = Field(0.5, gt=0, le=1)
    """Mean fraction of the matchings used in a round; 1 for all edges in every round."""
    weight: Literal["nonnegative", "published"] = "nonnegative"
    """Mixing weight of all edges. published: the paper's, which mixes fastest but may make self-weights negative.
    nonnegative: the fastest that does not."""
    seed: int = Field(0, ge=0, lt=2**31)
    """Seed of the random matchings; all nodes sample the same ones."""


Schedule = Annotated[Static | Matchings | RandomMatchings | Matcha, ByName, NameShorthand]


def _spell_path(name: Any) -> Any:
    return fspath(name) if isinstance(name, PathLike) else name


class Topology(OpenSection):
    """The graph, its mixing weights and its graph schedule. With `algorithm: hierarchical`, it connects groups."""

    name: Annotated[str, Field(min_length=1), BeforeValidator(_spell_path)]
    """A name from `decentral topology list`, or a file: .py, .txt, .csv, .tsv, .edgelist, .edges, .adjlist, .json,
    .graphml, .gml, .gexf, .dot, .gv, .net, .npy, .npz, .mtx or .mat. Edge lists have the options `directed` and
    `decimal`. `{name: edges, edges: [[0, 1], [1, 2]]}` defines a graph inline; `turns` takes a list of such edge lists.
    `auto` plans the groups of `streaming` for the network, with the options `graph`, `rates`, `latencies`, `preset` and
    `file`; a plan's .yaml file is a name too. A random graph is the same at every seed, unless you add `seed: run`.
    Every graph has the options `bandwidth` and `latency`: one value for all edges, such as `100mbit`; the name of an
    edge attribute; or a mapping with `attribute`, `unit` and `default`."""
    label: str | None = Field(None, min_length=1, max_length=60)
    """Name of the graph in tables and legends; by default `name`."""
    weights: Literal["metropolis", "uniform", "given", "column-stochastic", "fastest"] | None = None
    """metropolis: 1/(1 + the larger degree of the two nodes). uniform: 1/(1 + degree), regular graphs only. given: the
    edges' `weight`. column-stochastic: the sender's 1/(1 + degree), for push-sum. fastest: minimizes the second largest
    eigenvalue magnitude, for up to 200 nodes and 1,000 edges. The default is the `WEIGHTS` of a .py file, or else
    metropolis."""
    scaling: Literal["none", "lazy", "optimal"] | Annotated[float, Field(gt=0, le=2)] = "none"
    """Replaces the mixing matrix W by W_s = (1-s) I + s W. lazy: s = 1/2. optimal: the s with the fastest consensus, by
    the spectrum, that keeps the diagonal of W_s nonnegative."""
    schedule: Schedule = Static()
    """Graph schedule: the edges used in each round."""

    @property
    def shown(self) -> tuple[str, dict[str, Any]]:
        """The name and the options as tables and legends show them; see `hide_edges`."""
        options = hide_edges({"name": self.name, **self.options})
        name = options.pop("name")
        return self.label or name, options

    @property
    def short_name(self) -> str:
        """The label, or else the name without folder and suffix."""
        return self.label or Path(self.shown[0]).stem


def hide_edges(section: Any) -> Any:
    """Return a section's mapping for display: a list of edges gives way to a name such as `graph 3fa2 of 24 edges`.

    A `label` takes the place of the name. Other values are returned as they are.
    """
    if not isinstance(section, Mapping):
        return section
    shown = {key: hide_edges(value) for key, value in section.items()}
    turns = shown.get("turns") or [shown.get("edges")]
    if shown.get("name") == LISTED_EDGES and isinstance(turns, list) and all(isinstance(turn, list) for turn in turns):
        digest = crc32(repr([turns, bool(shown.get("directed"))]).encode()) & 0xFFFF
        size = f"{len(turns)} turns" if len(turns) > 1 else f"{len(turns[0])} edges"
        shown = {key: value for key, value in shown.items() if key not in ("edges", "turns", "directed")}
        shown["name"] = f"graph {digest:04x} of {size}"
    if "name" in shown and shown.get("label"):
        shown["name"] = shown.pop("label")
    return shown
