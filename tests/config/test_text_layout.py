"""Texts are split into cells, and each rule of ours has an ordinary file that CleverCSV alone misreads."""

import csv
import sys

import pytest
from clevercsv import Detector

from decentral.config.text_layout import SEPARATORS, find_layout, remove_margins, split_table
from decentral.config.text_spellings import AmbiguousNumberError, choose_decimal_sign
from tests.support.combinations import for_each_row


def split(text, **options):
    return [row.fields for row in split_table(text, **options).rows]


@for_each_row(
    ("text", "last_row"),
    [
        ("a\nb\t100\nc\t1.5\t1000\n", ["c", "1.5", "1000"]),
        ("host;Mbit/s\na;1,5\n", ["a", "1,5"]),
        ("1,5;2,5\n", ["1,5", "2,5"]),
        ("New York,Oslo\n", ["New York", "Oslo"]),
        ("name,score\nPlayer 1,55\nPlayer 2,31\n", ["Player 2", "31"]),
        ("0 1\n1 2\n2\t3\n", ["2", "3"]),
        ("id, size, tags\n1, 20, a;b\n2, 31, c;d\n", ["2", "31", "c;d"]),
        ("Measured by Ann, Bob; and Eve\n0,1\n1,2\n", ["1", "2"]),
        ("from|to\nSource: our own runs\nSan Jose del Monte|T1\n", ["San Jose del Monte", "T1"]),
        ("a | b\n1 | 2\n", ["1", "2"]),
        ('a,b\n1,"u, v"', ["1", "u, v"]),
        ("a,b\n1,u\0\n2,v w\n3\n", ["3"]),
        ("   1   22\n 333    4\n", ["333", "4"]),
    ],
)
def test_short_and_ragged_tables_are_split(text, last_row):
    assert split(text)[-1] == last_row


@for_each_row(
    ("text", "offered", "separator"),
    [
        ("987 Mbit/s;6,86\n824 Mbit/s;12,55\n56 Mbit/s;11,85\n", [*SEPARATORS, " "], ";"),  # cells with units
        ("Measured in Bern, 2020\n0 1\n1 2\n2 0\n", SEPARATORS, None),  # a title above columns between spaces
        ("0 1 0,5\n1 2 0,25\n", SEPARATORS, None),  # decimal commas between spaces
        ("4,727,455\tred\n8,977,647\tblue\n", SEPARATORS, "\t"),  # thousands, copied from a spreadsheet
        ('1 "Doe, John" 2\n3 "Roe, Ann" 4\n', SEPARATORS, None),  # R's write.table
        ("9,64 -4,14\n1,5 2,25\n", SEPARATORS, None),  # and with decimal commas, in two columns
        ("town rain\nBern 13,1\nOslo 7,25\n", SEPARATORS, None),
        ("15 c\n15 a|c|d\n9 c\n38 a|b\n", SEPARATORS, None),  # lists of tags
        ("a|c|d,a/b.png,C:\\a\\\na|b,http://x.org/a?b=1,a/b.png\n", SEPARATORS, ","),
        ("Doe, Mr. John\t1\nRoe, Mrs. Ann (Bo Li)\t1\n", SEPARATORS, "\t"),  # names, copied from a spreadsheet
        ("name\tprice\n" + "Doe, John\t28,68 €\nRoe, Ann\t40,69 €\nLi, Bo\t8,14 €\n" * 4, SEPARATORS, "\t"),
        ("price, net;name\n90,11 €;Doe, John\n44,23 €;Roe, Ann\n51,50 €;Li, Bo\n", SEPARATORS, ";"),
        ("1 Main St, Bern;Doe, John\n22 High Rd, Oslo;Roe, Ann\n5 Elm St, Rome;Li, Bo\n", SEPARATORS, ";"),
        ("home\taway\n" + "ann;bo\tcy;di\ncy;di\ted;flo\ned;flo\tann;bo\n" * 4, SEPARATORS, "\t"),  # pairs in cells
    ],
)
def test_separators_that_clevercsv_alone_misses(text, offered, separator):
    assert split_table(text).separator == separator
    found = Detector().detect(text, offered)
    assert found is None or (found.delimiter or None) != separator


def test_clevercsv_is_asked_only_if_two_separators_fit(monkeypatch):
    """Its import takes far longer than reading a small table."""
    assert split("1,\t2,\t3\n4,\t5,\t6\n")[-1] == ["4", "5", "6"]
    monkeypatch.setitem(sys.modules, "clevercsv", None)
    for text in ("a,b\n1,2\n", "a;b\n1,5;2\n3;4\n", "a b\n1 2\n", "name\tage\nDoe, J.\t3\n"):
        assert len(split(text)[-1]) == 2


@for_each_row(
    ("text", "names", "first"),
    [
        ("Results;;\na;b;c\n1;2;3\n4;5;6\n", ["a", "b", "c"], 2),  # a title, as a spreadsheet saves it
        ("0,1,2\n5,3,4\n4,3,4\n", ["0", "1", "2"], 1),  # pandas, for columns without names
        ("color,shape\nred,round\nblue,square\n", ["color", "shape"], 1),  # only words
        ('"a","b"\n"u",1,3\n"v",2,4\n', ["", "a", "b"], 1),  # R, which does not name the row names
        ("2019,2020,kind\n" + "5,7,cats\n6,8,dogs\n" * 10, ["2019", "2020", "kind"], 1),  # years as names
    ],
)
def test_headers_that_clevercsv_misses(text, names, first):
    rows = split_table(text).rows
    layout = find_layout(rows)
    assert (layout.names, layout.first) == (names, first)
    assert (rows[0].fields if Detector().has_header(text) else None) != names


@for_each_row("separator", SEPARATORS)
def test_long_lines_are_split(separator):
    wide = [[f"{row * column % 997 / 8}" for column in range(3000)] for row in range(9)]
    if separator != ",":
        wide = [[field.replace(".", ",") for field in row] for row in wide]
    for rows in (wide, [["ACGT" * 25_000, "1"], ["TTGA" * 20_000, "0"]]):
        assert split("\n".join(map(separator.join, rows))) == rows


def test_a_typed_table_has_comments():
    cells = split_table("# in Mbit/s\n\n% by Ann\n0 1  # the first, slow; link\n1\u00a02\n", has_comments=True)
    assert (cells.comments, cells.rows) == (["in Mbit/s", "by Ann"], [(4, ["0", "1"]), (5, ["1", "2"])])
    assert split("#N/A,1\n#DIV/0!,“a, b”\n", has_comments=True) == [["#N/A", "1"], ["#DIV/0!", "a, b"]]
    assert split("#ff0000,1\n#00ff00,2\n") == [["#ff0000", "1"], ["#00ff00", "2"]]


def test_empty_rows_and_margins_are_left_out():
    rows = split_table(";;;\r;a;b;\r\r;1;;\r;2;3;\r", limit=2).rows
    assert remove_margins(rows) == [(2, ["a", "b"]), (4, ["1", ""])]
    assert split("") == split(" \n\n") == remove_margins([]) == []


@for_each_row("end", ["", "\n", "\n3,w\n"])
def test_a_quotation_mark_must_be_closed(end):
    with pytest.raises(csv.Error, match=r"the quotation mark before 'v.* is never closed"):
        split(f'a,b\n1,u\n2,"v{end}')


@for_each_row(
    ("numbers", "separator", "given", "sign"),
    [
        (["1,250", "2,5"], ";", None, ","),
        (["1,250", "2.5"], None, None, "."),
        (["1.250", "900"], ",", None, "."),
        (["1,250"], ";", ",", ","),
        (["1,250"], None, None, None),
        (["1.250"], ";", None, None),
        (["1.250", "900"], "\t", None, None),
    ],
)
def test_other_numbers_or_the_user_settle_the_decimal_sign(numbers, separator, given, sign):
    arguments = dict.fromkeys(numbers, "line 2"), separator, given
    if sign is None:
        with pytest.raises(AmbiguousNumberError, match=f"found '{numbers[0]}' in line 2; .* such as 1250 or"):
            choose_decimal_sign(*arguments)
    else:
        assert choose_decimal_sign(*arguments) == sign
