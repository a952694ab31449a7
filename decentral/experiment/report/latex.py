"""Writes grids as LaTeX tables, and a document that shows them with the figures. Labels stay text."""

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence

from decentral.experiment.report.grids import Grid
from decentral.experiment.report.tables import Cell

MOST_COLUMNS = 6
"""Further columns of numbers go into another table, which would not fit the page otherwise."""
_COMMANDS = {
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    '"': r"\texttt{\char34}",
    "`": r"\texttt{\char18}",
    "\N{EN DASH}": "--",
    **{sign: f"\\{sign}" for sign in "&%$#_{}"},
    **{sign: f"{{{sign}}}" for sign in "[]*"},  # which the end of the row before would take for its own
}
_GREEK = "alpha beta gamma delta epsilon zeta eta theta iota kappa mu nu xi pi rho sigma tau phi chi psi omega"
_PLAIN_LETTER = re.compile("[A-Za-z][\u0300-\u0304\u0308\u030a\u030c\u0327]?|[ßøØæÆ]")


def escape(text: str) -> str:
    """Return LaTeX that prints a text as it is."""
    return "".join(_COMMANDS.get(sign, sign) for sign in re.sub("-(?=-)", "-\0", text)).replace("\0", "{}")


def format_tables(grid: Grid) -> str:
    """Return a grid as one or more tables, which need the packages booktabs and longtable."""
    most = MOST_COLUMNS if max(map(len, grid.titles), default=0) < 14 else MOST_COLUMNS // 2
    return "\n".join(_format_table(grid, slice(first, first + most)) for first in range(0, len(grid.titles), most))


def _format_table(grid: Grid, columns: slice) -> str:
    def format_row(texts: Iterable[str]) -> str:
        return " & ".join(texts) + r" \\"

    titles = grid.titles[columns]
    lines = [
        rf"\begin{{longtable}}{{{'l' * len(grid.label_titles)}{'r' * len(titles)}}}",
        format_row([rf"\caption{{{escape(grid.title)}. {escape(grid.caption)}}}"]),
        r"\toprule",
        format_row(map(escape, [*grid.label_titles, *titles])),
        r"\midrule",
        *(format_row([*map(escape, labels), *map(_format_cell, cells[columns])]) for labels, cells in grid.rows),
        r"\bottomrule",
        r"\end{longtable}",
    ]
    return "\n".join(lines) + "\n"


def _format_cell(cell: Cell) -> str:
    if not cell.spread:
        return escape(cell.text)
    lines = rf"{escape(cell.text)}\\\scriptsize {escape(cell.spread)}"
    return rf"\begin{{tabular}}[t]{{@{{}}r@{{}}}}{lines}\end{{tabular}}"


def format_document(tables: Mapping[str, str], figures: Mapping[str, str]) -> str:
    """Return a document that pdflatex compiles.

    Args:
        tables: the content of each file of tables, by the file's name.
        figures: the caption of each figure, by its file's name.
    """
    captions = {name: escape(caption) for name, caption in figures.items()}
    lines = [
        r"\documentclass{article}",
        r"\usepackage[margin=15mm]{geometry}",
        r"\usepackage{booktabs,longtable,graphicx,iftex}",
        *_declare_signs([*tables.values(), *captions.values()]),
        r"\setlength{\LTcapwidth}{\textwidth}",
        r"\begin{document}\small",
        *(
            rf"\noindent\begin{{minipage}}[t]{{0.48\textwidth}}\includegraphics[width=\linewidth]{{{name}}}"
            rf"\par {caption}\bigskip\end{{minipage}}\hfill"
            for name, caption in captions.items()
        ),
        r"\par",
        *(rf"\input{{{name}}}" for name in tables),
        r"\end{document}",
    ]
    return "\n".join(lines) + "\n"


def _declare_signs(texts: Sequence[str]) -> list[str]:
    """Return lines by which pdflatex prints the signs that its fonts lack: Greek as math, and others by number."""
    greek = {unicodedata.lookup(f"GREEK SMALL LETTER {name}"): rf"\ensuremath{{\{name}}}" for name in _GREEK.split()}
    signs = sorted({sign for text in texts for sign in text if not sign.isascii()})
    lines = [
        rf"\DeclareUnicodeCharacter{{{ord(sign):04X}}}{{{greek.get(sign, f'(U+{ord(sign):04X})')}}}"
        for sign in signs
        if ord(sign) >= 0x180 or not _PLAIN_LETTER.fullmatch(unicodedata.normalize("NFD", sign))
    ]
    return [r"\ifPDFTeX", *lines, r"\fi"] if lines else []
