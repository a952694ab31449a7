"""The gallery as a self-contained HTML page, with a card for each family."""

import inspect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib import resources
from pathlib import Path

from jinja2 import Environment, StrictUndefined
from markupsafe import Markup

from decentral import config
from decentral.errors import ConfigError
from decentral.topology import gallery
from decentral.topology.analysis.summary import TopologyAnalysis, analyze_topology
from decentral.topology.drawing.figures import FrameGrid, describe_topology, draw_topology
from decentral.topology.drawing.picture import render_svg
from decentral.topology.topology import Topology

MAX_SIZE_DISTANCE = 128
"""If a family has no graph of the requested size, all smaller sizes and up to this many more nodes are tried."""

CARD_FRAMES = 4


@dataclass(frozen=True)
class Card:
    """A family of the gallery at one size."""

    name: str
    summary: str
    options: Mapping[str, str]  # the default of each option, as text
    nodes: int  # the size shown
    reason: str | None  # why the size shown is not the requested one, or why there is none
    topology: Topology | None  # None if no size near the requested one works
    analysis: TopologyAnalysis | None


def build_cards(nodes: int) -> list[Card]:
    """Return a card for every family of the gallery, at the requested size or the nearest one that exists."""
    return [_card(name, nodes) for name in gallery.list_names()]


def render_page(cards: list[Card], nodes: int) -> str:
    """Render the cards as HTML; `nodes` is the requested size."""
    environment = Environment(autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)
    template = resources.files("decentral.topology.drawing").joinpath("gallery.html.j2").read_text(encoding="utf-8")
    shown = [(card, Markup(_svg(card)), _facts(card)) for card in cards]
    return environment.from_string(template).render(cards=shown, nodes=nodes)


def _card(name: str, nodes: int) -> Card:
    path = gallery.find(name, Path())
    summary, reason = gallery.read_summary(path), None
    options = {option: _format_default(parameter) for option, parameter in gallery.read_options(path).items()}
    for size in _sizes(nodes):
        try:
            topology = gallery.load(config.Topology(name=name), size, Path())
        except ConfigError as error:
            reason = reason or gallery.extract_reason(error, nodes)
            continue
        return Card(name, summary, options, size, reason, topology, analyze_topology(topology))
    return Card(name, summary, options, nodes, reason, None, None)


def _sizes(nodes: int) -> Iterator[int]:
    """Yield the requested size, then the sizes around it, nearest first."""
    yield nodes
    for distance in range(1, max(nodes, MAX_SIZE_DISTANCE + 1)):
        if distance <= MAX_SIZE_DISTANCE:
            yield nodes + distance
        if distance < nodes:
            yield nodes - distance


def _format_default(parameter: inspect.Parameter) -> str:
    if parameter.default is parameter.empty:
        return "required"
    return "unset" if parameter.default is None else str(parameter.default)


def _svg(card: Card) -> str:
    if card.topology is None:
        return ""
    turns = min(card.topology.schedule.period or CARD_FRAMES, CARD_FRAMES)
    grid = FrameGrid(2.9 if turns == 1 else 1.45, 2, has_titles=False)
    figure = draw_topology(card.topology, frames=CARD_FRAMES, grid=grid)
    return render_svg(figure, card.name, f"Drawing of {card.name}: {describe_topology(card.topology)}")


def _facts(card: Card) -> dict[str, str]:
    analysis = card.analysis
    if analysis is None or card.topology is None:
        return {}
    least, most = analysis.degree_min, analysis.degree_max
    period = card.topology.schedule.period
    turns = {} if period == 1 else {"Turns": "drawn" if period is None else str(period)}
    return {
        "Nodes": f"{card.nodes:,}",
        "Edges": f"{len(card.topology.edges):,}",
        "Degree": str(least) if least == most else f"{least} to {most}",
        "Diameter": f"{analysis.diameter:,}",
        "Spectral gap": f"{analysis.gap:.3g}",
        "Rounds": f"{analysis.rounds_to_thousandth:,.0f}".replace("inf", "never"),
        **turns,
    }
