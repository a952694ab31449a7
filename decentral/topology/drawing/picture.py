"""Figures that a notebook shows, and their conversion to SVG elements that stand inside a light or dark page.

The SVG is deterministic. Whatever is drawn in `INK` becomes `currentColor`, the page's text color.
"""

import io
import re
import warnings
from typing import Any
from xml.etree import ElementTree

import matplotlib
from matplotlib.backends.backend_svg import FigureCanvasSVG
from matplotlib.figure import Figure

INK = "#010203"
ACCENT = "#3b82d6"
RC_PARAMS: Any = {"svg.fonttype": "none", "svg.hashsalt": "decentral", "font.size": 8.5, "text.parse_math": False}
"""Settings with which a figure is created and rendered."""

SVG = "http://www.w3.org/2000/svg"
PNG_DOTS_PER_INCH = 130


class Picture(Figure):
    """A matplotlib figure that a notebook shows without pyplot."""

    def savefig(self, *args: Any, **kwargs: Any) -> None:
        """Save the figure, with TrueType fonts in PDF and PostScript, since publishers refuse those of Type 3."""
        with matplotlib.rc_context({"pdf.fonttype": 42, "ps.fonttype": 42, "text.parse_math": False}):
            super().savefig(*args, **kwargs)

    def _repr_png_(self) -> tuple[bytes, dict[str, float]]:
        content = io.BytesIO()
        with matplotlib.rc_context(RC_PARAMS):
            self.savefig(content, format="png", dpi=PNG_DOTS_PER_INCH, facecolor="white")
        width, height = self.get_size_inches()
        return content.getvalue(), {"width": round(100 * width), "height": round(100 * height)}


@matplotlib.rc_context(RC_PARAMS)
def render_svg(figure: Figure, prefix: str, label: str) -> str:
    """Return the SVG element of a figure that was created within `RC_PARAMS`.

    Args:
        prefix: start of every id in the element, unique in the page.
        label: description for readers who do not see the figure.
    """
    drawing = io.StringIO()
    with warnings.catch_warnings():
        # The reader's fonts draw the text; that matplotlib's own lacks a glyph does not matter.
        warnings.filterwarnings("ignore", message="Glyph .* missing from")
        if engine := figure.get_layout_engine():  # once: `savefig` would draw twice for it, and again for a PDF
            FigureCanvasSVG(figure)
            figure.set_dpi(72)
            engine.execute(figure)
            figure.set_layout_engine(None)
        figure.savefig(drawing, format="svg", transparent=True, metadata={"Date": None})
    root = ElementTree.fromstring(drawing.getvalue())
    for parent in list(root.iter()):
        for child in [child for child in parent if child.tag.endswith(("}metadata", "}style"))]:
            parent.remove(child)
    for element in root.iter():
        element.tag = element.tag.rpartition("}")[2]
        named = [(key.rpartition("}")[2], value) for key, value in element.items()]
        element.attrib = {name: _adapt_attribute(name, value, prefix) for name, value in named}
    joins = {"stroke-linejoin": "round", "stroke-linecap": "butt"}
    root.attrib = {"xmlns": SVG, "viewBox": root.attrib["viewBox"], "role": "img", "aria-label": label, **joins}
    return ElementTree.tostring(root, encoding="unicode")


def _adapt_attribute(key: str, value: str, prefix: str) -> str:
    """Adapt an attribute's value: prefix ids, and use the page's text color for ink and the reader's font for text."""
    if key == "id":
        return f"{prefix}-{value}"
    if key == "href" and value.startswith("#"):
        return f"#{prefix}-{value.removeprefix('#')}"
    value = value.replace("url(#", f"url(#{prefix}-").replace(INK, "currentColor")
    return re.sub(r"'DejaVu Sans'[^;]*", "system-ui, sans-serif", value)
