"""Tables are read as spreadsheets, pandas, R and NumPy save them, and refused with the line that is wrong."""

import gzip
from contextlib import suppress

import numpy as np
import pytest
from pyarrow import ArrowInvalid
from pyarrow import csv as arrow_csv

from decentral.data.readers import text_cells
from decentral.data.readers.text_tables import read_text_table
from decentral.errors import Notice
from tests.data.files import fault
from tests.experiment.notices import ignore
from tests.support.combinations import for_each_row

PLAIN = "a,b,kind\n1,2.5,x\n3,4,y\n5,6,x\n"
EXPECTED = {"a": [1, 3, 5], "b": [2.5, 4, 6], "kind": ["x", "y", "x"]}


def read(tmp_path, content, encoding="utf-8"):
    path = tmp_path / "table.csv"
    path.write_bytes(content if isinstance(content, bytes) else content.encode(encoding))
    table = read_text_table(path)
    return {name: values.tolist() for name, values in table.columns.items()}


@pytest.mark.parametrize(
    "content",
    [
        PLAIN,
        PLAIN.replace("\n", "\r\n"),
        PLAIN.replace("\n", "\r"),
        PLAIN.replace("\n", "\n\n"),
        PLAIN.replace(",", "\t"),
        PLAIN.replace(",", "|"),
        PLAIN.replace(",", " , "),
        PLAIN.replace(",", "   "),
        PLAIN.replace(",", ";").replace(".", ","),
        PLAIN.replace("\n", ",\n"),
        PLAIN.replace("\n", ",\n").replace(",\n", "\n", 1),
        PLAIN.replace("\n", ",\n", 1),
        PLAIN.rstrip(),
        "".join(f'"{line}"\n'.replace(",", '","') for line in PLAIN.splitlines()),
        f"# {PLAIN}",
        f"sep=;\n{PLAIN.replace(',', ';')}",
        f"Measured in 2020\n\n{PLAIN}",
        f"Measured in 2020;;\n{PLAIN.replace(',', ';')};;\n",
        gzip.compress(PLAIN.encode(), mtime=0),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.diagonal
def test_a_table_is_read_whatever_saved_it(tmp_path, content, encoding):
    assert read(tmp_path, content, encoding) == EXPECTED


def test_text_of_western_europe_is_read_in_its_old_encoding(tmp_path):
    with pytest.warns(Notice, match="read as Western European text"):
        assert read(tmp_path, "größe,art\n1,süß\n2,süß\n", "cp1252") == {"größe": [1, 2], "art": ["süß", "süß"]}


def test_other_encodings_are_given(tmp_path):
    path = tmp_path / "table.csv"
    path.write_bytes("рост;класс\n1;да\n2;нет\n".encode("cp1251"))
    assert list(read_text_table(path, "cp1251").columns) == ["рост", "класс"]
    assert "is not valid text in utf-8" in fault(read_text_table, path, "utf-8")
    assert "found the encoding 'cp0'" in fault(read_text_table, path, "cp0")


def test_row_names_of_r_have_no_header(tmp_path):
    expected = {"": ["u", "v"], "a": [1, 2], "b": [3, 4]}
    assert read(tmp_path, '"a" "b"\n"u" 1 3\n"v" 2 4\n') == expected
    assert read(tmp_path, '"","a","b"\n"u",1,3\n"v",2,4\n') == expected


@for_each_row(
    ("content", "names"),
    [
        ("5.1,3.5,setosa\n4.9,3.0,virginica\n", ["0", "1", "2"]),
        ("p,x,s\ne,x,s\np,b,y\n", ["0", "1", "2"]),
        ("0,1,2\n5.1,3.5,4\n4.9,3.0,4\n", ["0", "1", "2"]),
        ("color,shape\nred,round\nblue,round\nred,flat\n", ["color", "shape"]),
        ("a,a,b\n1,2,3\n4,5,6\n", ["a", "a.1", "b"]),
    ],
)
def test_a_header_is_told_from_a_sample(tmp_path, content, names):
    assert list(read(tmp_path, content)) == names


@for_each_row(
    ("content", "expected"),
    [
        ('a,b\n"1,234",0\n"22,500",0\n', [1234, 22500]),
        ('a,b\n"1,234.5",0\n12,0\n', [1234.5, 12]),
        ("a;b\n1.234,5;0\n2;0\n", [1234.5, 2]),
        ("a;b\n1.234;0,5\n2.000;1,5\n", [1234, 2000]),
        ("a;b\n1 234,5;0\n2;0\n", [1234.5, 2]),
        ("a;b\n1,002;0,401\n0,948;0,379\n", [1.002, 0.948]),  # these commas do not separate thousands
        ("a\tb\n1,002\t0,401\n2,948\t1,379\n", [1.002, 2.948]),
        ('a,b\n"1,002",0\n"0,948",0\n', [1.002, 0.948]),
        ("a;b\n0.948;0,5\n1.002;1,5\n", [0.948, 1.002]),
        ("a;b\n1.234.567;0\n2.000;1\n", [1234567, 2000]),
        ("a,b\n+1,0\n0x1F,0\n3,0\n", ["+1", "0x1F", "3"]),
        ('b, a\n0, "u, v"\n1, "w"\n', ["u, v", "w"]),
        ("a,b\n5%,0\n10 %,0\n", [5, 10]),
        ('a,b\n"$1,200",0\n€5,0\n\u22122,0\n', [1200, 5, -2]),
        ("a,b\n1e3,0\n-.5,0\n", [1000, -0.5]),
        ("a,b\n1,0\nNA,0\n", [1, np.nan]),
        ("a,b\n1,0\n?,0\n,0\n", [1, np.nan, np.nan]),
        ("a,b\nu,0\nNA,0\nnone,0\n", ["u", "", "none"]),
        ('a,b\n"u,v",0\n"w\nz",0\n"say ""hi""",0\n', ["u,v", "w\nz", 'say "hi"']),
    ],
)
@ignore(".*save it without thousands separators")
def test_numbers_and_text_of_a_column(tmp_path, content, expected):
    np.testing.assert_equal(read(tmp_path, content)["a"], expected)


def test_a_table_of_many_blocks_is_read_alike(tmp_path, monkeypatch):
    """What only a late row shows decides the type of the whole column."""
    content = "a;b;c;d;e\n" + "1;2;3;u;1,234\n" * 400 + ';;;;\n5;2,5;x;"v\nw";NA\n'
    whole = read(tmp_path, content)
    monkeypatch.setattr(text_cells, "BLOCK_BYTES", 256)
    monkeypatch.setattr(text_cells, "BYTES_PER_COLUMN", 0)
    np.testing.assert_equal(read(tmp_path, content), whole)
    np.testing.assert_equal([values[-1] for values in whole.values()], [5, 2.5, "x", "v\nw", np.nan])
    assert [values[0] for values in whole.values()] == [1, 2, "3", "u", 1.234]
    assert read_text_table(tmp_path / "table.csv").describe_row(400) == "line 404"


@for_each_row(("cell", "expected"), [("", np.nan), ("NA", np.nan), ("5%", 5), (" +2 ", 2), ("1.200", 1.2), ("x", "x")])
def test_a_late_cell_among_plain_numbers(tmp_path, cell, expected):
    np.testing.assert_equal(read(tmp_path, "a;b\n" + "0.25;0.5\n" * 300 + f";\n{cell};0.5\n")["a"][300:], [expected])


def test_a_late_thousand_among_decimal_commas(tmp_path):
    assert read(tmp_path, "a;b\n" + "0,25;0,5\n" * 300 + "1.200;1,200\n")["a"][300:] == [1200]


@for_each_row(("separator", "values"), [(";", [1.002, 2.459]), ("\t", [1002, 2459])])
def test_numbers_that_can_be_read_in_two_ways_are_marked(tmp_path, separator, values):
    """Their values are those that stored runs were trained on."""
    assert read(tmp_path, "a;b\n1,002;1\n2,459;2\n".replace(";", separator))["a"] == values
    assert read_text_table(tmp_path / "table.csv").ambiguous == {"a": (0, "1,002")}


def test_thousands_of_a_european_spreadsheet_between_tabs_are_marked(tmp_path):
    for content, ambiguous in (("1.250\t1\n900\t2\n", {"a": (0, "1.250")}), ("1.250\t1\n2.000\t2\n", {})):
        read(tmp_path, f"a\tb\n{content}")
        assert read_text_table(tmp_path / "table.csv").ambiguous == ambiguous


@for_each_row(
    ("content", "expected"),
    [
        ("a;b\n1.234,5;0\n2;0\n", [1234.5, 2]),  # German Excel, with separators of thousands
        ("a;b\n$5;0\n10%;0\n", [5, 10]),  # cells that are formatted as money or percent
        ("a;b\n1;0\n?;0\n", [1, np.nan]),  # the UCI collection
        ("a;b\n1;0\n;\n2;0\n", [1, 2]),  # an empty row of a spreadsheet
        ("a;b\n1;0;\n2;0\n", [1, 2]),  # a separator at the end of some lines
        ('b; a\n0; "u; v"\n1; "w"\n', ["u; v", "w"]),  # a space before a quotation mark
    ],
)
def test_files_that_arrow_alone_misreads(tmp_path, content, expected):
    np.testing.assert_equal(read(tmp_path, content)["a"], expected)
    with suppress(ArrowInvalid):
        table = arrow_csv.read_csv(tmp_path / "table.csv", parse_options=arrow_csv.ParseOptions(delimiter=";"))
        assert table.to_pydict().get("a") != expected


def test_a_first_sample_with_empty_fields_is_no_title(tmp_path):
    assert read(tmp_path, "7,,,0\n" + "1,5,3,4\n" * 3)["0"] == [7, 1, 1, 1]


@for_each_row(
    ("content", "message"),
    [
        ("", "is empty; expected a table"),
        ("a\n1\n2\n", "has one column; expected"),
        ("a,b\n", "has a header, but no rows"),
        ("a,b\n1,2\n3\n4,5\n", r"line 3 ('3') has 1 of 2 fields"),
        ("sep=,\na,b\n1,2\n3,4,5\n4,5\n", r"line 4 ('3 4 5') has 3 fields instead of 2"),
        ('a,b\n1,u\n2,v\n3,"u\n4,v\n', "is never closed"),
        (b"\x89PNG\r\n\x1a\n" + bytes(range(256)), "is not valid text"),
        (gzip.compress(PLAIN.encode(), mtime=0)[:-9], "it is damaged: download it again"),
    ],
)
def test_what_is_no_table_is_refused(tmp_path, content, message):
    path = tmp_path / "table.csv"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    assert message in fault(read_text_table, path)
