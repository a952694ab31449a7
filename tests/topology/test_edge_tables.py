"""An edge table follows the rules of the other tables; a format that is not read gets a command to convert it."""

import subprocess
from pathlib import Path
from typing import Any

import pytest

import decentral
from tests.config.saved_tables import WAYS_TO_SAVE
from tests.data.files import fault
from tests.support.combinations import for_each_row

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")

MEANT = {(0, 1): 1900, (1, 2): 50.5}

SNDLIB = """?SNDlib native format; type: network; version: 1.0
# <link_id> ( <source> <target> ) <pre_installed_capacity> <pre_installed_capacity_cost> <routing_cost> <setup_cost>
NODES (
  Ash ( 1.5 40.0 )
  Elm ( 2.5 41.0 )
  Oak ( 3.5 42.0 )
)
LINKS (
  first ( Ash Elm ) 1900.00 3.00 0.00 0.00 ( 40.00 7.00 )
  second ( Elm Oak ) 50.50 3.00 0.00 0.00 ( )
)
DEMANDS (
  wish ( Ash Oak ) 1 12.00 UNLIMITED
)
"""
LINK = """
  <link id="{0}{1}"><source>{0}</source>
   <target>{1}</target>
   <preInstalledModule>
    <capacity>{2}</capacity><cost>3.0</cost>
   </preInstalledModule>
   <additionalModules><addModule><capacity>40.0</capacity></addModule></additionalModules>
  </link>"""
SNDLIB_XML = f"""<?xml version="1.0"?>
<network xmlns="http://sndlib.zib.de/network" version="1.0"><networkStructure>
 <links>{LINK.format("Ash", "Elm", 1900.0)}{LINK.format("Elm", "Oak", 50.5)}</links></networkStructure>
 <demands><demand id="wish"><source>Ash</source><target>Oak</target></demand></demands>
</network>"""
REPETITA = """NODES 3
label x y
Ash 1.5 40.0
Elm 2.5 41.0
Oak 3.5 42.0

EDGES 4
label src dest weight bw delay
a 0 1 7 1900000 300
b 1 0 9 1900000 300
c 1 2 7 50500 4000
d 2 1 7 50500 4000
"""


def read(path: Path, attribute: str = "rate", scale: float = 1e-6, **options: Any) -> dict[tuple[int, int], float]:
    """Return the Mbit/s of the edges."""
    edges = decentral.Graph(str(path), **options).networkx.edges(data=attribute)
    return {(i, j): round(value * scale, 6) for i, j, value in edges}


@for_each_row(
    "text",
    [
        "source,target,bandwidth (Mbit/s)\nash,elm,1900\nelm,oak,50.5",
        "from_node,to_node,capacity,loss\n1,2,1900,0\n2,3,50.5,0",
        "Mbit/s,server,client\n1900,1,0\n50.5,2,1",
        "site A,site B,speed_mbit\nash,elm,1900\nelm,oak,50.5",
        "from,to,bandwidth\n,,Mbit/s\nash,elm,1900\nelm,oak,50.5",
        "Links in Mbit/s\nfrom,to,bandwidth\nash,elm,1900\nelm,oak,50.5",
    ],
)
def test_each_header_is_read_however_the_table_was_saved(tmp_path: Path, text: str) -> None:
    """`1.900` between semicolons is not 1.9 beside `50,5`, and `from_node` is a header."""
    for way, save in WAYS_TO_SAVE.items():
        (tmp_path / "a.csv").write_bytes(save(text).encode())
        assert read(tmp_path / "a.csv", nodes=3) == MEANT, way


@for_each_row(
    ("name", "text"),
    [
        ("a.txt", "from_node  to_node  capacity\n0  1  1900\n1  0  1900\n1  2  50.5\n2  1  50.5"),
        ("a.txt", "from to rate\n0 1 1.9 Gbits/sec\n1 2 50.5 Mbits/sec\nSource: iperf"),
        ("a.txt", "# source target bandwidth_mbit\n0 1 1900\n1 2 50.5"),
        ("a.txt", "| from | to | Mbit/s |\n|---|---|---|\n| a | b | 1900 |\n| b | c | 50.5 |"),
        ("a.dot", 'graph { a -- b [label="1.9 Gbps"]; b -- c [label="50.5 Mbps"] }'),
    ],
)
def test_tables_of_scripts_and_notes(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    assert read(tmp_path / name) == MEANT


def test_a_number_that_can_be_read_in_two_ways_needs_decimal(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("source;target;capacity\n0;1;1.250\n1;2;40")
    told = fault(read, tmp_path / "a.csv")
    assert "found '1.250' in line 2" in told
    assert "give the graph `decimal: point` or `decimal: comma`" in told
    assert [read(tmp_path / "a.csv", decimal=sign)[0, 1] for sign in ("point", "comma")] == [1.25, 1250]


def test_the_names_of_a_matrix_are_matched_as_in_a_table_of_bandwidths(tmp_path: Path) -> None:
    for text in (",ASH,ELM,OAK,notes\nash,,2,,new\nelm,2,,3\noak,,3,", "ash,elm,oak,\n0,2,0,ash\n2,0,3,elm\n0,3,0,oak"):
        (tmp_path / "a.csv").write_text(text)
        assert decentral.Graph(str(tmp_path / "a.csv"), weights="metropolis").topology.edges == ((0, 1), (1, 2))


@for_each_row(
    ("name", "text", "form"),
    [
        ("my net.txt", SNDLIB, "SNDlib's native format"),
        ("net.xml", SNDLIB_XML, "SNDlib's XML"),
        ("net.graph", REPETITA, "REPETITA's format"),
    ],
)
def test_the_command_of_the_refusal_converts_the_file(tmp_path: Path, name: str, text: str, form: str) -> None:
    for ends in ("\n", "\r\n"):
        (tmp_path / name).write_text(text, newline=ends)
        told = fault(read, tmp_path / name)
        assert f"{name} is in {form}, which is not read" in told
        subprocess.run(["sh", "-c", told.partition("this writes: ")[2]], check=True)
        assert read(tmp_path / f"{name}.csv") == MEANT
    if text == REPETITA:
        assert read(tmp_path / f"{name}.csv", "latency", 1e3) == {(0, 1): 0.3, (1, 2): 4}
