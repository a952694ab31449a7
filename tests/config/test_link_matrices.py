"""Matrices of rates and latencies mean the same, however they were typed or saved."""

from math import inf

from decentral.config.link_matrices import describe_matrix, read_matrix
from decentral.config.units import RATES, TIMES
from tests.data.files import fault
from tests.support.combinations import for_each_row

MEANT = [[None, 1e8, 1.5e6], [1e8, None, 1e9], [1.5e6, 1e9, None]]
FILES = {
    "plain": ",100mbit,1.5mbit\n100mbit,,1gbit\n1.5mbit,1gbit,\n",
    "names": ",a,b,c\na,-,100 Mbit/s,1.5 Mbps\nb,100MBIT,-,1 Gb/s\nc,1500kbit,1e9bit,-\n",
    "header alone": "a,b,c\n0,100mbit,1.5mbit\n100mbit,0,1gbit\n1.5mbit,1gbit,0\n",
    "row names alone": "a,,100mbit,1.5mbit\nb,,,1gbit\nc,,,\n",
    "excel": "\ufeffMbit/s;a;b;c;\r\na;;100;1,5;\r\nb;100;;1000;\r\nc;1,5;1000;;\r\n;;;;\r\n",
    "titles": "Our links, measured in Mbit/s\n\n\ta\tb\tc\na\nb\t100\nc\t1.5\t1000\nSource: iperf\n",
    "comment": "# Gbit/s\n0 0.1 0.0015\n0.1 0 1\n0.0015 1 0\n",
    "pandas": ",0,1,2\n0,,100mbit,1.5mbit\n1,100mbit,,1gbit\n2,1.5mbit,1gbit,\n",
    "numbered": "mbit,1,2,3\n3,1.5,1000,\n1,,100,1.5\n2,100,,1000\n",
    "other order": 'from,c,a,b\n"a",1.5mbit,NA,100mbit\n"b",1gbit,100mbit,NA\n"c",NA,1.5mbit,1gbit\n',
}


@for_each_row("form", FILES)
def test_a_file_is_read_as_it_was_meant(tmp_path, form):
    for encoding in ("utf-8", "utf-16"):
        (tmp_path / "rates.csv").write_bytes(FILES[form].encode(encoding))
        assert read_matrix("rates.csv", RATES, 3, tmp_path) == MEANT


def test_lists_have_directions_and_may_be_the_diagonal():
    assert read_matrix([["1ms", 0.5], ["20 ms", None]], TIMES, 2) == [[None, 0.5], [0.02, None]]
    assert read_matrix([[None, "inf"], [8, 1e6]], RATES, 2) == [[None, inf], [8, 1e6]]
    assert read_matrix(["1gbit", 5e6], RATES, 2) == [[1e9, None], [None, 5e6]]
    assert describe_matrix([[1e9, 1e7], [2e7, 1e9]], RATES) == "links of 10 to 20 Mbit/s, uplinks of 1000 Mbit/s"


@for_each_row(
    ("content", "told"),
    [
        (",100\n100,\n", "found '100' in line 1; required: a bandwidth such as 100mbit; add the unit"),
        ("MBps,a,b\na,,100\nb,,\n", "MBps may mean bits or bytes"),
        (",100MBps\n1gbit,\n", "found '100MBps' in line 1; required: a bandwidth"),
        (",10ms\n1gbit,\n", "found '10ms'"),
        (",a,c\na,,1gbit\nb,,\n", "found no column 'b'"),
        (";1,000mbit\n1gbit;\n", "without a comma that may separate thousands"),
        (",0mbit\n1gbit,\n", "above zero"),
        (",-1mbit\n1gbit,\n", "above zero"),
        (FILES["plain"], "found 3 rows of values; required: one for each of the 2 nodes"),
        ("1gbit,1gbit,1gbit\n1gbit,1gbit,1gbit\n", "found 3 cells in line 1"),
        ("", "found 0 rows"),
        ('1gbit,"1gbit\n', "found no text table"),
    ],
)
def test_what_is_unclear_is_refused_with_its_place(tmp_path, content, told):
    (tmp_path / "rates.csv").write_text(content)
    assert told in fault(read_matrix, "rates.csv", RATES, 2, tmp_path)


def test_the_name_of_a_region_is_no_unit(tmp_path):
    (tmp_path / "far.csv").write_text("Delays of us-east-1\nus,eu\n0,40\n40,0\n")
    assert "add the unit" in fault(read_matrix, "far.csv", TIMES, 2, tmp_path)
    (tmp_path / "far.csv").write_text("latency_ms,us,eu\nus,0,40\neu,40,0\n")
    assert read_matrix("far.csv", TIMES, 2, tmp_path) == [[None, 0.04], [0.04, None]]


def test_a_missing_file_and_lists_of_another_size_are_refused(tmp_path):
    assert "absent.csv: cannot be read" in fault(read_matrix, "absent.csv", RATES, 2, tmp_path)
    assert "found 3 cells in row 1" in fault(read_matrix, [[1, 1], [1, 1, 1]], RATES, 2)
