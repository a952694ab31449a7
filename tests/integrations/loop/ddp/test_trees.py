"""`tree-allreduce` in a wrapped loop, over each transport; `trees_on_ranks.py` has the checks."""

import sys
from pathlib import Path

import pytest

from tests.integrations.loop.launchers import run
from tests.support import mpirun

RANKS = str(Path(__file__).with_name("trees_on_ranks.py"))
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "4", RANKS]


@pytest.mark.processes
@pytest.mark.long_except("nodes-shared memory", "mpi-MPI")
@pytest.mark.parametrize(
    ("setting", "carrier"),
    [("nodes", "shared memory"), ("mpi", "MPI"), ("auto", "shared memory"), ("gloo", "gloo"), ("tcp", "TCP")],
)
def test_the_method_has_the_bits_of_the_hook(setting: str, carrier: str, tmp_path: Path) -> None:
    launcher = mpirun.command(4, RANKS) if setting == "mpi" else TORCHRUN
    code, output = run(tmp_path, *launcher, setting, carrier)
    assert code == 0, output
    assert output.count("all equal") == 4


OTHER_GRAPH = """\
import decentral
import torch

decentral.init()
model = torch.nn.Linear(8, 1)
topology = "path" if decentral.rank() == 3 else "ring"
decentral.wrap(model, torch.optim.SGD(model.parameters()), algorithm="tree-allreduce", topology=topology)
"""


@pytest.mark.processes
@pytest.mark.long
def test_a_rank_with_another_graph_ends_the_job(tmp_path: Path) -> None:
    (tmp_path / "loop.py").write_text(OTHER_GRAPH)
    code, output = run(tmp_path, *TORCHRUN[:-1], "loop.py")
    assert code
    assert "of 4 nodes and 3 edges" in output
    assert "of 4 nodes and 4 edges" in output
