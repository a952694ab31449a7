"""Short files, in which a detector has little to go by, are decoded as they were saved."""

import chardet
import pytest

from decentral.config.text_encoding import NoTextError, read_text
from tests.support.combinations import for_each, for_each_row

TEXTS = [
    "source,target\nTromsø,Bern\n",
    "Köln;b;label\r\n0.208;75;1\r\n",
    "price,label\n€5,1\n",
    "# São Paulo\nnodes: 4",
    "town\ncafé",
    '<meta charset="utf-8"> Zürich',
]


@for_each(text=TEXTS, encoding=["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_a_text_is_read_as_it_was_saved(text, encoding):
    assert read_text(text.encode(encoding)) == (text, encoding, encoding == "cp1252")


@for_each_row("encoding", ["utf-8", "cp1252"])
def test_the_only_accent_may_be_in_the_last_row(encoding):
    text = "1,Bern\n" * 40_000 + "2,Köln\n"
    assert read_text(text.encode(encoding))[:2] == (text, encoding)


def test_chardet_misreads_a_table_of_western_europe_if_it_may_choose_any_code_page():
    texts = [f"source,target\n{town},Bern\n" for town in ("Köln", "Tromsø", "Nîmes", "León", "Århus", "São Paulo")]
    files = [text.encode("cp1252") for text in texts]
    assert [read_text(file).content for file in files] == texts
    assert [file.decode(chardet.detect(file)["encoding"]) for file in files] != texts


def test_a_code_page_that_is_named_is_no_guess():
    assert read_text("рост".encode("cp1251"), "cp1251") == ("рост", "cp1251", False)
    assert read_text("рост".encode("cp1251"), code_page="cp1251") == ("рост", "cp1251", False)
    assert read_text("рост".encode(), code_page="cp1251") == ("рост", "utf-8", False)
    assert read_text(b"height") == ("height", "utf-8", False)


@for_each_row(
    ("content", "encoding", "message"),
    [
        (bytes(range(256)), None, "it contains binary data"),
        (b"K\xf6ln", "utf-8", "is not valid text in utf-8"),
        (b"Bern", "cp0", "found the encoding 'cp0'"),
    ],
)
def test_what_is_no_text_is_refused(content, encoding, message):
    with pytest.raises(NoTextError, match=message):
        read_text(content, encoding)
