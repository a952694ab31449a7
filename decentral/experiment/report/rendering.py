"""Renders the figures of a report as SVG for the page, and the large ones as PDF for a paper."""

import io
import warnings
from collections.abc import Callable, Iterable
from typing import NamedTuple

from matplotlib.text import Text

from decentral.experiment.report.outputs import RenderedFigure, RenderedFigures
from decentral.topology.drawing.picture import Picture, render_svg

PAPER_FONTS = ["STIXGeneral", "DejaVu Sans"]
"""The first is like the Times of most papers, and three times as fast to embed. The second has signs that it lacks."""


class PlannedFigure(NamedTuple):
    """A figure that is drawn only when it is needed.

    Attributes:
        name: for its file, and unique in the page.
        details: what follows the title for readers who do not see the figure.
    """

    name: str
    title: str
    draw: Callable[[], Picture]
    details: str = ""
    is_large: bool = True


def render_figures(figures: Iterable[PlannedFigure], known: RenderedFigures | None = None) -> list[RenderedFigure]:
    """Render the figures that are not `known` from a report of the same results, and add them there."""
    known = {} if known is None else known
    rendered = []
    for name, title, draw, details, is_large in figures:
        if name not in known or known[name].title != title:
            picture = draw()
            svg = render_svg(picture, name, title + details)
            known[name] = RenderedFigure(name=name, title=title, svg=svg, pdf=_render_pdf(picture) if is_large else b"")
        rendered.append(known[name])
    return rendered


def _render_pdf(picture: Picture) -> bytes:
    for text in picture.findobj(Text):
        text.set_fontfamily(PAPER_FONTS)
    content = io.BytesIO()
    with warnings.catch_warnings(action="ignore"):  # one for each letter that the fonts lack
        picture.savefig(content, format="pdf", metadata={"CreationDate": None})
    return content.getvalue()
