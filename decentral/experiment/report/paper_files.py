"""Writes a report's tables and figures as files for a paper: CSV, LaTeX and PDF, in the folder `report-files`."""

import csv
import io
import warnings
from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any

from matplotlib.font_manager import FontProperties, findfont, get_font

from decentral.config.output_files import refuse_existing
from decentral.errors import ConfigError, Notice
from decentral.experiment.report import latex
from decentral.experiment.report.estimates import EstimateTable
from decentral.experiment.report.grids import Grid
from decentral.experiment.report.outputs import PAPER_FOLDER, RenderedFigure
from decentral.experiment.report.rendering import PAPER_FONTS
from decentral.experiment.sweep.swept_values import format_setting
from decentral.runtime.atomic_write import write_atomically

_LIST_FILE = ".written"


def write_paper_files(
    folder: Path, table: EstimateTable, grids: Sequence[Grid], figures: Sequence[RenderedFigure]
) -> Path:
    """Write the files beside a folder's page, in place of those of an earlier report, and return their folder.

    Args:
        table: is written as CSV.
        grids: are written as LaTeX.
        figures: are written as PDF.

    Raises:
        ConfigError: the files cannot be written, or the user has written or edited one of them.
    """
    tables = {f"table-{grid.name}.tex": latex.format_tables(grid) for grid in grids}
    pdfs = {f"figure-{figure.name}.pdf": figure for figure in figures}
    captions = {name: figure.title for name, figure in pdfs.items()}
    texts = {"results.csv": format_csv(table), **tables, "report.tex": latex.format_document(tables, captions)}
    files = {name: text.encode() for name, text in texts.items()} | {name: each.pdf for name, each in pdfs.items()}
    if figures and (lacking := _find_lacking_signs(texts["results.csv"])):
        warnings.warn(f"the font of the PDF plots lacks {lacking[:20]}, and shows boxes", Notice, stacklevel=2)
    try:
        _replace_files(folder / PAPER_FOLDER, files)
    except OSError as error:
        raise ConfigError(
            f"{folder / PAPER_FOLDER}: cannot be written ({error.strerror}); free disk space or check the permissions"
        ) from error
    return folder / PAPER_FOLDER


def _replace_files(folder: Path, files: Mapping[str, bytes]) -> None:
    """Write files, and remove those that the last call has written and this one does not; a user's own stay."""
    folder.mkdir(exist_ok=True)
    untouched = _list_untouched(folder)
    for name, content in files.items():
        path = folder / name
        is_ours = name in untouched or (path.is_file() and path.read_bytes() == content)
        refuse_existing(path, is_ours, "it differs from what the last report wrote, so move it away")
    for name in untouched - files.keys():
        (folder / name).unlink()
    listing = "".join(f"{name}\t{sha256(content).hexdigest()}\n" for name, content in files.items())
    for name, content in {**files, _LIST_FILE: listing.encode()}.items():
        write_atomically(folder / name, content)


def _list_untouched(folder: Path) -> set[str]:
    """Return the names of the files that are as the last report wrote them; earlier releases listed no digests."""
    listed = folder / _LIST_FILE
    names = set()
    for line in listed.read_text().splitlines() if listed.exists() else ():
        name, _, digest = line.partition("\t")
        path = folder / Path(name).name
        if path.is_file() and digest in ("", sha256(path.read_bytes()).hexdigest()):
            names.add(path.name)
    return names


def _find_lacking_signs(text: str) -> str:
    known = {code for font in PAPER_FONTS for code in get_font(findfont(FontProperties(family=font))).get_charmap()}
    return "".join(sign for sign in dict.fromkeys(text) if sign.isprintable() and ord(sign) not in known)


def list_plain_records(table: EstimateTable) -> list[dict[str, Any]]:
    """Return the table's records with sections and lists as texts."""
    return [
        {key: format_setting(value) if isinstance(value, dict | list) else value for key, value in record.items()}
        for record in table.to_records()
    ]


def format_csv(table: EstimateTable) -> str:
    """Return the table as CSV. A text that a spreadsheet would run as a formula gets an apostrophe in front."""

    def protect(value: object) -> object:
        return f"'{value}" if isinstance(value, str) and value.lstrip().startswith(("=", "+", "-", "@")) else value

    records = list_plain_records(table)
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(
        [[*records[0]], *([*map(protect, each.values())] for each in records)]
    )
    return text.getvalue()
