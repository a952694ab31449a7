"""A quantity means the same in a flag, a key, a table of links and the attribute of an edge."""

from collections.abc import Callable
from pathlib import Path

import networkx as nx
import pytest

from decentral.config.link_matrices import read_matrix
from decentral.config.loading import validate_sections
from decentral.config.units import COUNTS, RATES, SIZES, TIMES, Quantity, parse_option
from decentral.errors import ConfigError
from decentral.topology.edge_links import read_edge_links
from decentral.topology.link_attributes import attach_links
from tests.support.combinations import for_each_row


def list_readers(text: str, quantity: Quantity, folder: Path) -> list[Callable[[], float]]:
    is_rate = quantity is RATES
    key, attribute = ("rate_bit_s", "rate") if is_rate else ("latency_s", "latency")
    (folder / "links.tsv").write_text(f"from\tto\tvalue\na\tb\t{text}\n", encoding="utf-8")
    graph = nx.Graph([(0, 1, {attribute: text})])
    return [
        lambda: parse_option("--flag", text, quantity),
        lambda: getattr(validate_sections(clock={key: text}).clock, key),
        lambda: read_matrix("links.tsv", quantity, 2, folder)[0][1],
        lambda: read_edge_links(attach_links(graph, {}).graph)[not is_rate][0, 1],
    ]


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
@for_each_row(
    ("text", "quantity", "meant"),
    [
        ("100Mbps", RATES, 1e8),
        ("100mbit", RATES, 1e8),
        ("1gbit", RATES, 1e9),
        ("1,5\N{NO-BREAK SPACE}Gb/s", RATES, 1.5e9),
        ("10 MB/s", RATES, 8e7),
        ("10 MiB/s", RATES, 80 * 2**20),
        ("10 MBytes/sec", RATES, 80 * 2**20),
        ("1e3kbit", RATES, 1e6),
        ("25ms", TIMES, 0.025),
        ("0.5 s", TIMES, 0.5),
        ("20\N{MICRO SIGN}s", TIMES, 2e-5),
        ("0ms", TIMES, 0),
    ],
)
def test_ordinary_spellings_are_read_everywhere(tmp_path: Path, text: str, quantity: Quantity, meant: float) -> None:
    assert [read() for read in list_readers(text, quantity, tmp_path)] == pytest.approx([meant] * 4)


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
@for_each_row(
    ("text", "quantity", "told"),
    [
        ("10MBps", RATES, "MBps may mean bits or bytes"),
        ("10 MB/S", RATES, "MB/S may mean bits or bytes"),
        ("100mb", RATES, "a bandwidth such as 100mbit"),
        ("1,250mbit", RATES, "a comma that may separate thousands"),
        ("0mbit", RATES, "above zero"),
        ("-1ms", TIMES, "0 or more"),
        ("5mbit", TIMES, "a time such as 10ms"),
    ],
)
def test_what_is_ambiguous_is_refused_everywhere(tmp_path: Path, text: str, quantity: Quantity, told: str) -> None:
    for read in list_readers(text, quantity, tmp_path):
        with pytest.raises(ConfigError, match=told):
            read()


def test_sizes_and_counts() -> None:
    assert [parse_option("", text, SIZES) for text in ("40MB", "2 KiB", "7")] == [4e7, 2048, 7]
    assert [parse_option("", text, COUNTS) for text in ("4810", "10M", "1.5B", "7e9")] == [4810, 1e7, 1.5e9, 7e9]


@for_each_row(
    ("text", "told"), [("100", "100mbit$"), ("inf", "finite"), ("1kbit", "at least 8000"), ("nan", "100mbit$")]
)
def test_a_flag_needs_a_unit_and_keeps_its_bounds(text: str, told: str) -> None:
    with pytest.raises(ConfigError, match=f"^--link {text}: must be a bandwidth .*{told}"):
        parse_option("--link", text, RATES, least=8e3)


def test_pint_misreads_the_bandwidths_of_tc_and_of_data_sheets() -> None:
    """If it learns to read them, as the first test does, our parser may go."""
    read = pytest.importorskip("pint").UnitRegistry().Quantity
    assert read("100mbit").to("bit").magnitude == pytest.approx(0.1)
    assert not read("1.5 Gb/s").is_compatible_with("bit/s")  # gilberts per second
