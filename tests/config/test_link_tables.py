"""Tables of links are read as their writers mean them, in every form and spelling, or refused with the cause.

A list of hosts that is taken for the first column of a matrix would give the slowest host unlimited links.
"""

from pathlib import Path

import pytest

from decentral.config.link_matrices import read_matrix
from decentral.config.matrix_source import Matrix
from decentral.config.networks import Network
from decentral.config.units import RATES, TIMES, Quantity
from decentral.data.readers.text_tables import read_text_table
from decentral.errors import Notice
from tests.config.saved_tables import WAYS_TO_SAVE
from tests.data.files import fault
from tests.support.combinations import for_each_row

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")

LINKS = [[None, 1900, 50.5], [1900, None, 40], [50.5, 40, None]]
DIRECTED = [[None, 1900, 50.5], [800, None, 40], [9, 8, None]]
LINES = [[1900, None, None], [None, 50.5, None], [None, None, 40]]
FORMS = {
    "hosts": ("host,rate (Mbit/s)\nash,1900\nelm,50.5\noak,40", LINES),
    "numbered hosts": ("rank,Mbit/s\n2,40\n0,1900\n1,50.5", LINES),
    "hosts with more columns": ("host,site,gpus,Mbit/s\nash,bern,4,1900\nelm,bern,2,50.5\noak,rome,1,40", LINES),
    "hosts across": ("host,ash,elm,oak\nMbit/s,1900,50.5,40", LINES),
    "numbered pairs": ("from,to,rate (Mbit/s)\n1,2,1900\n1,3,50.5\n2,3,40", LINKS),
    "pairs of pandas": (",i,j,Mbit/s\n0,0.0,1.0,1900\n1,0.0,2.0,50.5\n2,1.0,2.0,40", LINKS),
    "pairs in both directions": ("src,dst,Mbit/s\na,b,1900\na,c,50.5\nB,A,800\nb,c,40\nc,a,9\nc,b,8", DIRECTED),
    "receivers first": ("Mbit/s,server,client\n1900,b,a\n50.5,c,a\n800,a,b\n40,c,b\n9,a,c\n8,b,c", DIRECTED),
    "pairs without a header": ("EU,NA,1900mbit\nEU,SA,50.5mbit\nNA,SA,40mbit", LINKS),
    "pairs with a column of units": ("von,nach,wert,einheit\na,b,1.9,Gbit/s\na,c,50.5,Mbit/s\nb,c,40,Mbit/s", LINKS),
    "names in another case": ("Mbit/s,OAK,ASH,ELM\nAsh,50.5,,1900\nElm,40,800,\nOak,,9,8", DIRECTED),
    "names in another spelling": ("Mbit/s,westus,eastus,uk\nEast US,1900,,50.5\nWest US,,800,40\nUK,8,9,", DIRECTED),
    "names like missing values": ("Mbit/s,NA,x,EU\nNA,,1900,50.5\nx,1900,,40\nEU,50.5,40,", LINKS),
    "names like roles": ("Mbit/s,client,server,gpu\nclient,,1900,50.5\nserver,800,,40\ngpu,9,8,", DIRECTED),
    "names last": ("a,b,c,Mbit/s\n,1900,50.5,a\n800,,40,b\n9,8,,c", DIRECTED),
    "names last, below no heading": ("a,b,c,\n,1.9gbit,50.5mbit,a\n,,40mbit,b\n-,,,c", LINKS),
    "addresses": (
        "from,to,Mbit/s\n192.168.100.101,192.168.100.102,1900\n192.168.100.101,10.0.0.3,50.5\n"
        "192.168.100.102,10.0.0.3,40",
        LINKS,
    ),
    "rows of a larger table": ("Mbit/s,z,a,b,y,c\na,1,,1900,2,50.5\nb,3,800,,4,40\nc,5,9,8,6,", DIRECTED),
    "a row for each receiver": ("to\\from (Mbit/s),a,b,c\na,,800,9\nb,1900,,8\nc,50.5,40,", DIRECTED),
    "a lower triangle": ("Mbit/s,a,b,c\na,,,\nb,1900,,\nc,50.5,40,", LINKS),
    "iperf": (",a,b,c\na,,1.90 Gbits/sec,50.5 Mbits/sec\nb,,,40000 Kbits/sec\nc,,,", LINKS),
}
"""Tables of three nodes, and their Mbit/s."""


def read(folder: Path, text: str, quantity: Quantity = RATES, nodes: int = 3) -> Matrix:
    """Return the Mbit/s or ms of a table."""
    (folder / "links.csv").write_bytes(text.encode())
    scale = 1e-6 if quantity is RATES else 1e3
    matrix = read_matrix("links.csv", quantity, nodes, folder)
    return [[value and round(value * scale, 6) for value in row] for row in matrix]


@for_each_row("form", FORMS)
def test_each_form_is_read_however_it_was_saved(tmp_path, form):
    text, meant = FORMS[form]
    for way, save in WAYS_TO_SAVE.items():
        assert read(tmp_path, save(text)) == meant, way


@for_each_row(
    ("text", "meant"),
    [
        ("from to rate\na b 1.9 Gbits/sec\na c 50.5 Mbits/sec\nb c 40 Mbits/sec\nSource: iperf", LINKS),
        ("# from to Mbit/s\n0.0e+00 1.0e+00 1.9e+03\n0.0e+00 2.0e+00 5.05e+01\n1.0e+00 2.0e+00 4.0e+01", LINKS),
        ("# Mbit/s\n0,1,2\n0,2,5\n1,0,3\n1,2,7\n2,0,5\n2,1,7", [[None, 2, 5], [3, None, 7], [5, 7, None]]),
        ("Links in Mbit/s\n- 1900 50.5\n800 - 40\n9 8 -", DIRECTED),
        ("| Mbit/s | a | b | c |\n|---|---|---|---|\n| a | | 1900 | 50.5 |\n| b | | | 40 |\n| c | | | |", LINKS),
        ("host,rate\n,Mbit/s\na,1900\nb,50.5\nc,40", LINES),
        ("1.9gbit\n50.5mbit\n40mbit", LINES),
        ("Mbit/s,a,b,c\n0\n1,0\n2,3,0", [[None, 1, 2], [1, None, 3], [2, 3, None]]),
    ],
)
def test_tables_of_scripts_and_notes(tmp_path, text, meant):
    assert read(tmp_path, text) == meant


def test_the_slow_host_of_a_list_limits_all_its_links(tmp_path):
    (tmp_path / "hosts.csv").write_text("host,rate (Mbit/s)\na,1000\nb,1000\nc,1000\nd,10\n")
    table = Network(rates="hosts.csv").read(4, tmp_path)
    assert table == Network(rates=["1gbit", "1gbit", "1gbit", "10mbit"]).read(4)
    assert [table.find_rate(node, 3) for node in range(3)] == [1e7] * 3


@for_each_row(
    "number", ["1'900", "1\u202f900,5", "1 900", "1.900,5", "1,900.5", "1.900.000", "+19", "1,9E3", ".5", "19.", "١٩"]
)
def test_numbers_are_those_of_a_table_of_data(tmp_path, number):
    rates = read(tmp_path, f"host;Mbit/s\na;{number}\nb;7\nc;8\n")
    assert rates[0][0] == read_text_table(tmp_path / "links.csv").columns["Mbit/s"][0]


def test_bytes_of_iperf_are_powers_of_1024():
    assert read_matrix(["2 MBytes/sec", "1 KiB/s"], RATES, 2) == [[2 * 8 * 2**20, None], [None, 8 * 2**10]]


@for_each_row(
    ("top", "one_way_ms"),
    [
        ("Round-trip time (ms)", 35),
        ("rtt_ms", 35),
        ("Ping (ms)", 35),
        ("Round trips, averaged over 10 s\nms", 35),
        ("# RTT/2\nms", 70),
        ("# one way, measured with ping\nms", 70),
        ("# from round trips\none way (ms)", 70),
        ("Shipping lanes\nms", 70),
    ],
)
def test_round_trips_are_halved_if_the_table_says_so(tmp_path, top, one_way_ms):
    assert read(tmp_path, f"{top},east,west\neast,,70\nwest,70,\n", TIMES, 2)[0][1] == one_way_ms


def test_one_list_has_rates_and_latencies(tmp_path):
    text = "from,to,Mbit/s,jitter (ms),rtt (ms)\na,b,1900,1,3800\na,c,50.5,2,101\nb,c,40,3,80\n"
    assert read(tmp_path, text) == LINKS
    assert read(tmp_path, text, TIMES) == LINKS


@for_each_row(
    ("text", "quantity", "told"),
    [
        ("from,to,rtt (ms)\nb,a,1\nb,c,2\na,c,3", TIMES, "has round-trip times; half of each"),
        ("from,to,Mbit/s\nb,a,1\nb,c,2\na,c,3", RATES, "nodes 0 to 2 are b, a, c"),
    ],
)
def test_a_line_says_what_was_assumed(tmp_path, text, quantity, told):
    with pytest.warns(Notice, match=told):
        read(tmp_path, text, quantity)


@for_each_row(
    ("text", "quantity", "told"),
    [
        ("# Mbit/s\n1,2,900\n1,3,50\n2,3,40", RATES, "may be a matrix, or a line for each pair"),
        ("host;Mbit/s\na;1.000\nb;50\nc;10", RATES, "without a point that may separate thousands"),
        ("host;Mbit/s\na;1,250\nb;50\nc;10", RATES, "without a comma that may separate thousands"),
        ("host,Mbit/s\na,1,5\nb,50\nc,10", RATES, "found 3 fields in line 2"),
        ("host,up (Mbit/s),down (Mbit/s)\na,1,2\nb,3,4\nc,5,6", RATES, "several columns that may hold a bandwidth"),
        ("host,Mbit/s\na,#DIV/0!\nb,50\nc,10", RATES, "found '#DIV/0!' in line 2"),
        ("host,Mbit/s\na,1\nb,2\nc,3\ntotal,6", RATES, "found bandwidths of 4 hosts"),
        ("host,ms\na,1\nb,2\nc,3", TIMES, "found one value for each host"),
        ("from,to,ms\na,b,1\na,c,2", RATES, "found no column with a bandwidth"),
        ("from,to,Mbit/s\na,b,failed\na,c,2\nb,c,3", RATES, "found 'failed' in line 2"),
        ("from,to,Mbit/s\na,b,1\na,c,2\nb,d,3", RATES, "with 4 nodes (a, b, c, d); required: 3"),
        ("from,to,Mbit/s\na,b,1\na,c,2\na,b,3", RATES, "from a to b in line 2 and, with another value, in line 4"),
        ("ms,a,b,c,d\na,,1,2,3\nb,,,4,5\nc,,,,6\nd,,,,", TIMES, "delete the others; named columns may stay"),
        ("ms,a,b,d,e\na,,1,2,3\nb,,,4,5\nc,6,7,8,9", TIMES, "found no column 'c'"),
        ("ms,a,b,c,a\na,,1,2,3\nb,,,4,5\nc,6,7,,9", TIMES, "found the name 'a' twice"),
        ("Rates in Gbit/s\nMbit/s,a,b,c\na,,1,2\nb,,,3\nc,,,", RATES, "name several units"),
        ("# measured with ping\nms,a,b,c\na,,1,2\nb,,,3\nc,,,", TIMES, "whether the times are round trips"),
    ],
)
def test_what_can_be_read_in_two_ways_is_refused_with_its_cause(tmp_path, text, quantity, told):
    assert told in fault(read, tmp_path, text, quantity)
