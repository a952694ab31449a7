"""Drawing of a topology for a terminal: braille dots, 2 x 4 to a character."""

from math import ceil

import numpy as np
from numpy.typing import NDArray

from decentral.topology.drawing.layout import compute_layout
from decentral.topology.topology import Topology

MAX_DRAWN_NODES = 64
"""Largest number of nodes for which the graph is drawn; above it, the adjacency matrix."""

MAX_FILLED_SHARE = 0.25
"""Largest share of filled dots at which edges can be told apart; above it, the adjacency matrix is drawn."""

MAX_CELL_SIZE = 4
"""Largest side of an entry of the adjacency matrix, in dots; 4 dots are one line of text."""

Dots = NDArray[np.bool_]

_BRAILLE = np.array([[0x01, 0x08], [0x02, 0x10], [0x04, 0x20], [0x40, 0x80]])


def draw(topology: Topology, width: int = 72, height: int = 36) -> str:
    """Draw the graph as lines of text: numbered nodes and the edges between them, or its adjacency matrix.

    Args:
        width: largest number of characters per line.
        height: largest number of lines.

    Raises:
        ValueError: less than 16 characters or 8 lines.
    """
    if width < 16 or height < 8:
        raise ValueError(f"width={width}, height={height}; a drawing needs 16 characters by 8 lines or more")
    lines = _draw_graph(topology, width, height) or _draw_adjacency(topology, width, height)
    return "\n".join(line.rstrip() for line in lines)


def _draw_graph(topology: Topology, width: int, height: int) -> list[str]:
    """Return the lines of the drawing; empty if it would not be readable."""
    if topology.nodes > MAX_DRAWN_NODES:
        return []
    layout = compute_layout(topology.graph)
    dots = np.zeros((4 * height, 2 * width), dtype=bool)
    middle = (np.array([2 * width, 4 * height]) - 1) / 2
    reach = middle - np.array([4, 2])  # so that the outermost labels fit
    for i, j in topology.edges:
        x, y = np.rint(middle + reach * layout.curve(i, j, 4 * (width + height))).astype(int).T
        is_inside = (x >= 0) & (x < 2 * width) & (y >= 0) & (y < 4 * height)  # an edge may bend around others
        dots[y[is_inside], x[is_inside]] = True
    if dots.mean() > MAX_FILLED_SHARE:
        return []
    lines = _to_braille(dots)
    for node, (x, y) in enumerate(np.rint(middle + reach * layout.points).astype(int).tolist()):
        label = str(node)
        begin = (x - len(label) + 1) // 2
        lines[y // 4][begin : begin + len(label)] = label
    return ["".join(line) for line in lines]


def _draw_adjacency(topology: Topology, width: int, height: int) -> list[str]:
    """Draw the adjacency matrix; if there is not enough room, several nodes share a dot."""
    n, digits = topology.nodes, len(str(topology.nodes - 1))
    room = min(2 * (width - digits - 1), 4 * (height - 1))  # dots
    block, cell = ceil(n / room), min(MAX_CELL_SIZE, max(1, room // n))
    entries = np.zeros((ceil(n / block), ceil(n / block)), dtype=bool)
    i, j = np.array(topology.edges).T // block
    entries[i, j] = entries[j, i] = True
    body = _to_braille(_enlarge_entries(entries, cell))
    margins = [""] * len(body)
    margins[0], margins[-1] = "0", str(n - 1)
    if cell == MAX_CELL_SIZE:
        margins = [str(node) for node in range(n)]
    pair = "i and j are" if block == 1 else f"some of {block} x {block} nodes are"
    rows = [f"{margin:>{digits}} {''.join(line)}" for margin, line in zip(margins, body, strict=True)]
    return [*rows, f"{' ' * digits} a mark in row i, column j: {pair} neighbors"]


def _enlarge_entries(entries: Dots, cell: int) -> Dots:
    """Enlarge each entry to a square of `cell` dots, with a gap if there is room; pad to whole characters."""
    filled = cell - 1 if cell > 2 else cell
    square = np.zeros((cell, cell), dtype=bool)
    square[:filled, :filled] = True
    dots = np.kron(entries, square)
    return np.pad(dots, [(0, -len(dots) % 4), (0, -len(dots) % 2)])


def _to_braille(dots: Dots) -> list[list[str]]:
    blocks = dots.reshape(dots.shape[0] // 4, 4, dots.shape[1] // 2, 2).transpose(0, 2, 1, 3)  # (lines, columns, 4, 2)
    codes = (blocks * _BRAILLE).sum(axis=(2, 3))
    return [[chr(0x2800 + code) if code else " " for code in line] for line in codes.tolist()]
