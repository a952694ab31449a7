"""YAML in a strict subset: scalars without surprises, and one line with a place for everything else."""

from itertools import pairwise

import pytest

from decentral.config import strict_yaml
from decentral.config.strict_yaml import MAX_BYTES, decode_text, parse_yaml
from decentral.config.values import RefusedError, Unquoted
from tests.support.combinations import for_each, for_each_row


def refusal(content: str | bytes) -> str:
    with pytest.raises(RefusedError) as caught:
        parse_yaml(decode_text(content.encode() if isinstance(content, str) else content))
    line, column = caught.value.position
    return f"{line}:{column}: {caught.value}"


@for_each_row(
    ("text", "value"),
    [
        *[(word, word) for word in ("no", "off", "yes", "on", "y", "tRue", "<<", "=", ".", "1_000", "0x1F")],
        *[(word, word) for word in ("1.2.3", "12:30:45", "2001-01-01", "a:b", "e3", "+")],
        *[(word, True) for word in ("true", "True", "TRUE")],
        *[(word, False) for word in ("false", "False", "FALSE")],
        *[(word, None) for word in ("null", "Null", "NULL", "~", "")],
        *[("0", 0), ("-0", 0), ("+4", 4), ("-31", -31), ("'012'", "012"), ("'1'", "1"), ('"no"', "no")],
        *[("1e-3", 1e-3), ("1.", 1.0), (".5", 0.5), ("-1.5E+2", -150.0), ("1e3", 1000.0), ("01.5", 1.5)],
        *[(".inf", float("inf")), ("-.INF", float("-inf")), ("[1, [2]]", [1, [2]]), ("{b: 1, c}", {"b": 1, "c": None})],
    ],
)
def test_scalars_follow_yaml_1_2(text: str, value: object) -> None:
    read = parse_yaml(f"a: {text}\n")[0]["a"]
    assert read == value
    assert type(read) in (type(value), Unquoted)


@for_each_row(
    ("text", "meaning", "spelling"),
    [
        *[(word, False, "false") for word in ("no", "No", "OFF")],
        *[(word, True, "true") for word in ("yes", "on")],
        *[("None", None, "null"), ("none", None, "null"), ("1_000", 1000, "1000"), ("0x1F", 31, "31")],
        *[("inf", float("inf"), ".inf"), ("-Infinity", float("-inf"), "-.inf"), ("1_0.5", 10.5, "10.5")],
    ],
)
def test_unquoted_text_that_others_read_otherwise_is_marked(text: str, meaning: object, spelling: str) -> None:
    read = parse_yaml(f"a: {text}\n")[0]["a"]
    assert (read, read.meaning, read.spelling) == (text, meaning, spelling)
    assert type(parse_yaml(f"a: '{text}'\n")[0]["a"]) is str


@for_each(text=["noon", "12:30", "2001-01-01", "nones", "relu", "1_000 m"])
def test_other_text_is_plain(text: str) -> None:
    assert type(parse_yaml(f"a: {text}\n")[0]["a"]) is str


def test_keys_are_plain_text() -> None:
    assert {type(key) for key in parse_yaml("{no: 1, 'off': 2}")[0]} == {str}


def test_nan_is_a_number() -> None:
    assert str(parse_yaml("a: .nan")[0]["a"]) == "nan"


def test_a_byte_order_mark_is_no_part_of_the_first_key() -> None:
    assert parse_yaml(decode_text(b"\xef\xbb\xbfnodes: 8")) == ({"nodes": 8}, {(): (1, 1), ("nodes",): (1, 1)})


@for_each_row(
    ("text", "value"),
    [
        ("a:\t1\nb:\t\t2", {"a": 1, "b": 2}),
        ("a: 1\t# one\nb: 2\t", {"a": 1, "b": 2}),
        ("a:\t# one\n  b: 2\n\t# three\n  c: 4", {"a": {"b": 2, "c": 4}}),
        ("a: 1\n\t\n \t \nb: 2\n\t", {"a": 1, "b": 2}),
        ('{\n\t"a": 1,\n\t"b": [\n\t\t2,\t3\n\t]\n}', {"a": 1, "b": [2, 3]}),
        ("a:\n-\t1\n-\t[2,\t3]", {"a": [1, [2, 3]]}),
        ("a\t: one\ttwo", {"a": "one two"}),
        ("a: 'one\ttwo'\nb: \"\t\"\t", {"a": "one\ttwo", "b": "\t"}),
        ("a: |\n  one\ttwo\n", {"a": "one\ttwo\n"}),
        ("a:\t1\r\n\t\r\nb:\t2\t\r\n", {"a": 1, "b": 2}),
    ],
)
def test_a_tab_that_only_separates_is_a_space(text: str, value: object) -> None:
    assert parse_yaml(text)[0] == value


@for_each(
    encoding=["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"], end=["\n", "\r\n", "\r"]
)
def test_files_as_editors_and_shells_save_them(encoding: str, end: str) -> None:
    text = "# Größe\nlabel: Zürich\nnodes: 8\n"
    assert parse_yaml(decode_text(text.replace("\n", end).encode(encoding)))[0] == {"label": "Zürich", "nodes": 8}


def test_a_comment_may_be_in_any_encoding() -> None:
    for encoding, comment in (("gbk", "节点"), ("cp1251", "узлы"), ("shift-jis", "ノード"), ("mac-roman", "nœuds")):
        content = f"nodes: 8 # {comment}\nrounds: 9".encode(encoding)
        assert parse_yaml(decode_text(content))[0] == {"nodes": 8, "rounds": 9}


@for_each_row(
    ("text", "value"),
    [
        ("nodes:\u00a08\n\u00a0\n", {"nodes": 8}),
        ("a:\n\u00a0\u00a0b: 1\n  c:\u20092", {"a": {"b": 1, "c": 2}}),
        ("a: '1\u00a02'\nb: 1\u00a0m", {"a": "1\u00a02", "b": "1 m"}),
        ("\u200ba: 1\u200b\nb\ufeff: 2", {"a": 1, "b": 2}),
        ("data: “digits”\n‘a’: ‘it’s’\nc: «8»", {"data": "digits", "a": "it’s", "c": "8"}),
        ("{“a”: “b c”, “d”: [“e”]}", {"a": "b c", "d": ["e"]}),
        ('a: "“b”"\nc: the “d”', {"a": "“b”", "c": "the “d”"}),
        ("lr: −0.1\nb: [1e−3]", {"lr": -0.1, "b": [1e-3]}),
    ],
)
def test_text_that_was_copied_from_a_page(text: str, value: object) -> None:
    assert parse_yaml(text)[0] == value


BOMB = ["a: &a [x, x]", *[f"{b}: &{b} [*{a}, *{a}, *{a}]" for a, b in pairwise("abcdefghi")]]


@for_each_row(
    ("content", "expected"),
    [
        ("nodes: &n 8", "1:8: anchor &n is not allowed; write the value out where it is used"),
        ("\n".join(BOMB), "1:4: anchor &a is not allowed; write the value out where it is used"),
        ("a: 1\nb: *a", "2:4: alias *a is not allowed; write the value out"),
        ("*a : 1", "1:1: alias *a is not allowed; write the value out"),
        ("a: !!python/object:os.system x", "1:4: tag !!python/object:os.system is not allowed; write plain values"),
        ("a: !!binary aGk=", "1:4: tag !!binary is not allowed; write plain values"),
        ("a: !mine x", "1:4: tag !mine is not allowed; write plain values"),
        ("a: ! x", "1:4: tag ! is not allowed; write plain values"),
        ("a:\n  lr: 1\n  'lr': 2", "3:3: duplicate key 'lr', first on line 2; keep one of them"),
        ("1: x", "1:1: found the key 1; keys must be text"),
        ("a: 1\n~: x", "2:1: found the key null; keys must be text"),
        ("? [a]\n: b", "1:3: found the key ['a']; keys must be text"),
        ("a: 012", "1:4: found 012; drop the leading zero (12), or quote it"),
        ("a: [1, -007]", "1:8: found -007; drop the leading zero (-7), or quote it"),
        ("a: 00", "1:4: found 00; drop the leading zero (0), or quote it"),
        ("a: " + "9" * 5000, "1:4: found an integer of 5000 digits; at most 400 are read"),
        ("a: 1\n---\nb: 2", "2:1: expected a single document in the stream, but found another document"),
        ("a: " + "[" * 20 + "]" * 20, "1:23: nested deeper than 20 levels; an experiment needs fewer"),
        ("[" * 100_000, "1:21: nested deeper than 20 levels; an experiment needs fewer"),
        ("- " * 100_000, "1:41: nested deeper than 20 levels; an experiment needs fewer"),
        ("#" * (MAX_BYTES + 1), "1:1: the file has more than 1,000,000 bytes; required: an experiment file, not data"),
        (b"a: 1\nb: \x81", "2:4: found '\ufffd', with characters that are lost; save the file as UTF-8"),
        (f"a: {'1' * 100}\nb: \x07", "2:4: character #x0007 is not allowed in YAML; remove it"),
        ("\x07\x01\x02 a", "1:1: the file is not valid text: it contains binary data; save it as UTF-8"),
        ('a: "\\0"', "1:4: found text with the character #x0000; required: text without it"),
        ('a: "\\uD800"', "1:4: found text with the character #xd800; required: text without it"),
        ('a: "\\UFFFFFFFF"', "1:7: found a number out of range in an escape or directive"),
        ("a:\n\tb: 1", "2:1: found an indentation with a tab; use spaces"),
        ("a:\n  b: 1\n \tc: 1", "3:2: found an indentation with a tab; use spaces"),
        ("a:\n\t- 1", "2:1: found an indentation with a tab; use spaces"),
        ("a:\n-\tb: 1\n    c: 1", "2:3: found an indentation with a tab; use spaces"),
        ("a: [1, 2", "1:9: while parsing a flow sequence, expected ',' or ']', but got '<stream end>'"),
        ("a: b: c", "1:5: mapping values are not allowed here"),
    ],
)
def test_whatever_is_outside_the_subset_is_one_located_line(content: str | bytes, expected: str) -> None:
    assert refusal(content) == expected


def test_twenty_levels_are_enough() -> None:
    assert parse_yaml("a: " + "[" * 19 + "]" * 19)[0]["a"]


@pytest.mark.parametrize("most", [1000, pytest.param(20_000, marks=pytest.mark.long)])
def test_reading_ends_at_too_many_values(most: int, monkeypatch: pytest.MonkeyPatch) -> None:
    assert strict_yaml.MAX_VALUES == 20_000
    monkeypatch.setattr(strict_yaml, "MAX_VALUES", most)
    told = f"1:{2 * most - 1}: more than {most:,} keys and values; an experiment needs fewer"
    assert refusal("a: [" + "1," * 20 * most + "1]") == told
