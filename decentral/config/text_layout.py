"""The one way from text to a table: `split_table` gives its cells, and `find_layout` its titles and its header.

CleverCSV chooses among the separators that fit a text, and `csv` splits the lines. `tests/config/test_text_layout.py`
has the ordinary files that libraries misread, for which the other rules are here.
"""

import csv
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from io import BytesIO, TextIOWrapper
from itertools import chain, islice
from operator import length_hint
from typing import NamedTuple

from decentral.config.text_encoding import QUOTES, SPACES
from decentral.config.text_spellings import MISSING, is_number, is_word

SEPARATORS = ("\t", ";", "|", ",")

FIND = ""
"""In place of a separator that the text is to show."""

SAMPLE_ROWS = 200
"""Number of rows from which the layout of a table is found."""

_SAMPLE_LINES = 50
_LINE_END = 200  # characters from either end of a long line: CleverCSV's time grows with the square of a word's length
_COMMENT = re.compile(r"""\s*"?(?:%|#(?!N/A|[A-Z/0]+[!?]))""")  # not Excel's #N/A, #DIV/0! or #NAME?
_QUOTED = re.compile(r'(?<![^\s;|,])"(?:[^"]|"")*"(?![^\s;|,])')
_HAS_FIELDS = re.compile(r"[\t;|]| [^ ]+ ")
_BARE_COMMA = re.compile(r"(?<!\d),(?! )|,(?![\d ])")  # neither as in `Doe, John` nor as in `28,68 €`
_TRAILING_COMMENT = re.compile(rb"#(?![Nn]/[Aa]).*")


class Row(NamedTuple):
    """The fields of a row, and the line in which it ends."""

    line: int
    fields: list[str]

    @property
    def where(self) -> str:
        """Its position, for messages."""
        return f"line {self.line}"


class Cells(NamedTuple):
    """A text that is split into fields; its rows are not empty, but may differ in length."""

    separator: str | None  # None for blanks
    rows: list[Row]
    comments: list[str]
    content: bytes  # the text in UTF-8, with empty lines in place of comments and of `sep=;`


class Layout(NamedTuple):
    """The layout of a table whose rows are equally long."""

    names: list[str] | None  # None without a header
    width: int
    first: int  # number of rows above the first sample


def split_table(
    text: str | bytes, *, separator: str | None = FIND, has_comments: bool = False, limit: int | None = None
) -> Cells:
    """Split a text into rows of fields, without blanks or quotation marks around them.

    Args:
        text: bytes are in UTF-8.
        separator: None for blanks. A first line such as Excel's `sep=;` overrides it.
        has_comments: whether the table is one that people type. Lines that begin with # or % are then comments, as is
            what follows # between blanks, and typographic quotation marks and spaces are plain ones.
        limit: the largest number of rows to split.

    Raises:
        csv.Error: a quotation mark is never closed.
    """
    content = text.encode() if isinstance(text, str) else text
    comments = []
    if has_comments:
        lines = content.decode().translate(SPACES | QUOTES).splitlines()
        comments = [line.strip().lstrip("#% ") for line in lines if _COMMENT.match(line)]
        content = "".join("\n" if _COMMENT.match(line) else f"{line}\n" for line in lines).encode()
    if declared := re.match(rb'"?sep=([\x00-\x7f])"?(?=\r?\n)', content):
        content, separator = content[declared.end() :], declared[1].decode()
    uncommented = _TRAILING_COMMENT.sub(b"", content) if has_comments else content
    if separator == FIND:
        separator = _find_separator(uncommented)
    if separator is None:
        content = uncommented
    return Cells(separator, list(islice(split_rows(content, separator), limit)), comments, content)


def read_lines(content: bytes) -> Iterator[str]:
    """Yield the lines of a text in UTF-8 with their ends, of any kind."""
    return TextIOWrapper(BytesIO(content), "utf-8", newline="")


def _find_separator(content: bytes) -> str | None:
    """Return the separator of the first lines; None for blanks, and for one column."""
    lines = _sample_lines(content)
    signs = _list_fitting_signs(lines)
    if len(signs) < 2:
        return signs[0] if signs else None
    from clevercsv import Detector  # its import takes longer than most tables take to read

    lines = [f"{line[:_LINE_END]} {line[-_LINE_END:]}" if len(line) > 2 * _LINE_END else line for line in lines]
    dialect = Detector().detect("\n".join(lines).replace("\0", ""), signs)  # it refuses NUL
    return dialect.delimiter if dialect is not None and dialect.delimiter else signs[0]


def _list_fitting_signs(lines: Sequence[str]) -> list[str]:
    """Return the separators that most lines have; if some give all lines equally many fields, only these.

    The space is never among them, since CleverCSV would split `380 Mbit/s;71 Mbit/s` there.
    """
    body = lines[1:] if len(lines) > 2 else lines  # the first line may be a title

    def is_even(sign: str | None) -> bool:
        widths = {len(line.split(sign)) for line in body}
        return len(widths) == 1 and widths != {1}

    signs = [sign for sign in SEPARATORS if lines and 2 * sum(sign in line for line in lines) >= len(lines)]
    even = [*filter(is_even, signs)]
    if signs == ["|"] and not even and " " in lines[0] and is_even(None):  # lists within cells, such as `Drama|Comedy`
        return []
    return _narrow_even_signs(even, lines) if len(even) > 1 else even or signs


def _narrow_even_signs(signs: list[str], lines: Sequence[str]) -> list[str]:
    """Of signs that all rows have equally often, drop those that the header lacks, and commas of names or numbers."""
    signs = [sign for sign in signs if lines[0].count(sign) == lines[-1].count(sign)] or signs
    others = [sign for sign in signs if sign != ","]
    return others if others and not any(map(_BARE_COMMA.search, lines)) else signs


def _sample_lines(content: bytes) -> list[str]:
    """Return the first lines, without the commas that separate nothing: in `1 "Doe, J." 2`, and in `0 1 0,5`."""
    head = "".join(islice(filter(str.strip, read_lines(content)), _SAMPLE_LINES))
    lines = [line.strip(" ") for line in _QUOTED.sub("text", head).splitlines()]
    if not all(is_number(field) for field in re.split(r"[\s;|]", " ".join(lines)) if "," in field.rstrip(",")):
        return lines

    def has_other_separator(line: str) -> bool:
        if _HAS_FIELDS.search(line):
            return True
        # One space may be part of a name, as in `Player 1,55`, unless it also separates numbers or the header.
        has_spaced_header = "," not in lines[0] and lines[0].count(" ") == 1
        return " " in line and (has_spaced_header or all(map(is_number, line.split())))

    return [re.sub(r",(?=\d)", "", line) if has_other_separator(line) else line for line in lines]


def split_rows(content: bytes, separator: str | None) -> Iterator[Row]:
    """Yield the rows that are not empty; raise csv.Error for a quotation mark that is never closed."""
    if separator is None:
        for number, line in enumerate(read_lines(content), start=1):
            if fields := line.split():
                quoted = '"' in line  # as R writes text
                yield Row(number, next(csv.reader([" ".join(fields)], delimiter=" ")) if quoted else fields)
        return
    end = iter([""])  # the reader asks for this line within a row only if a quotation mark is open
    reader = csv.reader(chain(read_lines(content), end), delimiter=separator, skipinitialspace=True)
    for fields in reader:
        stripped = [field.strip() for field in fields]
        if any(stripped):
            if not length_hint(end):
                raise csv.Error(f"the quotation mark before {stripped[-1][:20]!r} is never closed; remove it")
            yield Row(reader.line_num, stripped)


def remove_margins(rows: Sequence[Row]) -> list[Row]:
    """Return the rows without the columns at either side that are empty in all of them."""
    filled = {column for row in rows for column, field in enumerate(row.fields) if field}
    start, stop = min(filled, default=0), max(filled, default=0) + 1
    return [Row(row.line, row.fields[start:stop]) for row in rows]


def find_layout(rows: Sequence[Row], known: Collection[str] | None = None) -> Layout:
    """Find the header and the first sample among the first rows: titles have fewer fields, or empty ones.

    Args:
        known: names that a header is expected to have; none if no header is expected, and None if nothing is known.

    Raises:
        ValueError: there is one column only, or no sample.
    """
    if not rows:
        raise ValueError("is empty; expected a table with a sample in each row")
    layout = _find_header_of_words(rows, known)
    if layout.names is None:
        layout = _find_numeric_header(layout, rows, known)
    if layout.names is None:
        layout = _include_sparse_rows(layout, rows)
    return layout


def _find_header_of_words(rows: Sequence[Row], known: Collection[str] | None) -> Layout:
    width = Counter(len(row.fields) for row in rows).most_common(1)[0][0]
    while width > 1 and not any(row.fields[width - 1] for row in rows if len(row.fields) >= width):
        width -= 1  # each line ends in a separator
    fields = [row.fields if any(row.fields[width:]) else row.fields[:width] for row in rows]
    if width < 2 and known is None:
        raise ValueError("has one column; expected a table with a sample in each row, its fields separated by commas")
    filled = Counter(_count_filled(row) for row in fields if len(row) == width).most_common(1)[0][0]
    least = min(filled, max(2, filled - 1))
    start = next(index for index, row in enumerate(fields) if len(row) == width and _count_filled(row) >= least)
    body = [row for row in fields[start + 1 :] if len(row) == width]
    if _is_header(fields[start], body, known):
        if not body:
            raise ValueError("has a header, but no rows; expected a sample in each row")
        return Layout(_clean_header(fields[start]), width, start + 1)
    above = fields[start - 1] if start else []
    if above and len(above) == width - 1 and not any(map(is_number, above)):  # R does not name the row names
        return Layout(["", *_clean_header(above)], width, start)
    return Layout(None, width, start)


def _include_sparse_rows(layout: Layout, rows: Sequence[Row]) -> Layout:
    """Return a layout in which first samples with several empty fields are not taken for titles."""
    first = layout.first
    while first and len(above := rows[first - 1].fields) >= layout.width:
        if not any(map(is_number, above)):
            break
        first -= 1
    return layout._replace(first=first)


def _find_numeric_header(layout: Layout, rows: Sequence[Row], known: Collection[str] | None) -> Layout:
    """Return a layout in which a header with numbers as names, such as `2019,2020,kind`, is no sample."""
    first, *body = (row.fields[: layout.width] for row in rows[layout.first :] if len(row.fields) >= layout.width)
    if known is None:
        is_header = _names_series(first, body)
    else:
        is_header = len(set(first)) == len(first) and set(first) <= set(known)
    return layout._replace(names=first, first=layout.first + 1) if is_header and body else layout


def _names_series(first: Sequence[str], body: Sequence[Sequence[str]]) -> bool:
    """Return whether a row has rising numbers, and words that occur nowhere below, though a column repeats a few."""
    numbers = [float(field) for field in first if re.fullmatch(r"\d+(\.\d+)?", field)]
    if len(numbers) < max(2, sum(map(is_number, first))) or numbers != sorted(set(numbers)):
        return False
    columns = zip(first, zip(*body, strict=True), strict=False)
    texts = [(name, set(column)) for name, column in columns if name and not is_number(name)]
    texts = [(name, values) for name, values in texts if not _is_mostly_numeric(list(values))]
    has_few = any(10 * len(values) <= len(body) and "" not in values for _, values in texts)
    return has_few and all(name not in values and name.lower() not in MISSING for name, values in texts)


def _count_filled(fields: Sequence[str]) -> int:
    return sum(map(bool, fields))


def _is_header(first: Sequence[str], body: Sequence[Sequence[str]], known: Collection[str] | None) -> bool:
    """Return whether a row names the columns below it, in which such a text does not occur."""
    names = [name for name in first if name]
    if known and any(name in known and not is_number(name) for name in names):
        return True
    is_counting = names in ([str(number) for number in range(start, start + len(names))] for start in (0, 1))
    if is_counting and (known is None or len(names) > 2 or {*names} <= {*known}):
        return True  # as pandas names columns without names
    columns = list(zip(*body, strict=True))
    numeric = [index for index, column in enumerate(columns) if _is_mostly_numeric(column)]
    if numeric:
        return any(is_word(first[index]) for index in numeric)
    is_expected = known is None or bool(known and body)
    return is_expected and all(name not in column for name, column in zip(first, columns, strict=False) if name)


def _is_mostly_numeric(column: Sequence[str]) -> bool:
    present = [field for field in column if field.lower() not in MISSING]
    return bool(present) and sum(map(is_number, present)) > 0.5 * len(present)


def _clean_header(fields: Sequence[str]) -> list[str]:
    return [fields[0].lstrip("#% "), *fields[1:]]
