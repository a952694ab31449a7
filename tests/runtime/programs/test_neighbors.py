"""`decentral.neighbors` and programs on ranks: the simulator's bits on every transport, and one line for mistakes."""

import re
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from threading import Barrier
from typing import Any

import numpy as np
import pytest
import torch

import decentral
from decentral import ConfigError, LostNeighborError, Neighbors
from decentral.integrations.loop.session import Session
from decentral.integrations.programs import _plan_network
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import WIRES, on_ranks
from tests.integrations.loop.conftest import without_launcher  # noqa: F401
from tests.runtime.programs import every_call
from tests.runtime.programs.starts import NODES, START
from tests.support import mpirun

NONBLOCKING_WIRES = [wire for wire in WIRES if wire != "colored"]  # the stand-in for NCCL has no stream, so it blocks

CONSENSUS = Path(__file__).parents[3] / "docs" / "examples" / "consensus.py"


def on_neighbors(work: Callable[[Neighbors], Any], wire: str = "gloo", topology: Any = lambda _: "ring") -> list[Any]:
    def run(world: World) -> Any:
        session, network = Session(world), _plan_network(topology(world.rank), NODES, "none", 0)
        try:
            return work(session.link_neighbors(network, torch.device("cpu")))
        finally:
            session.close()

    return on_ranks(NODES, run, wire=wire, timeout_s=5)


@pytest.mark.long_except("colored")
@pytest.mark.parametrize("wire", WIRES)
def test_ranks_get_the_bits_of_the_simulator(wire: str) -> None:
    async def program(peer: decentral.ProgramPeer) -> Any:
        x = START[peer.node]
        return [await call(x) for call in (peer.mix, peer.exchange, peer.track, peer.agree, peer.gather, peer.mix)]

    def work(ring: Neighbors) -> Any:
        x = START[ring.peer.node]
        last = ring.start_mix(x)
        return [*(call(x) for call in (ring.mix, ring.exchange, ring.track, ring.agree, ring.gather)), last.wait()]

    expected = decentral.run_program(program, nodes=NODES).results
    torch.testing.assert_close(on_neighbors(work, wire), expected, rtol=0, atol=0)


@pytest.mark.parametrize("wire", NONBLOCKING_WIRES)
def test_a_start_waits_for_no_neighbor(wire: str) -> None:
    has_started = Barrier(NODES, timeout=5)

    def work(ring: Neighbors) -> Any:
        if ring.peer.node > 0:
            has_started.wait()
        calls = [ring.start_mix(torch.ones(300_000)), ring.start_exchange(torch.ones(3))]
        if ring.peer.node == 0:
            has_started.wait()
        return calls[0].wait().sum().item(), len(calls[1].wait())

    assert on_neighbors(work, wire) == [(300_000, 2)] * NODES


@pytest.mark.parametrize("wire", NONBLOCKING_WIRES)
def test_a_shape_that_differs_after_equal_ones_is_named(wire: str) -> None:
    """gloo ends a process that receives more bytes than it has room for."""

    def work(ring: Neighbors) -> str:
        ring.mix(torch.zeros(3))
        with pytest.raises((ConfigError, LostNeighborError)) as raised:  # noqa: PT012
            ring.mix(torch.zeros(9000 if ring.peer.node == 0 else 3))
            ring.mix(torch.zeros(3))
        with pytest.raises(ConfigError, match="these neighbors are closed"):
            ring.mix(torch.zeros(3))
        return str(raised.value)

    errors = on_neighbors(work, wire)  # a node may first notice that another has closed its links
    assert any("mix of float32 (9000,)" in error and "mix of float32 (3,)" in error for error in errors)


@pytest.mark.usefixtures("without_launcher")
def test_a_single_rank_needs_init_and_outlives_a_wrong_value() -> None:
    with pytest.raises(ConfigError, match=r"init\(\) has not been called"):
        decentral.neighbors()
    decentral.init()
    with decentral.neighbors() as alone:
        with pytest.raises(ConfigError, match="found a ndarray"):
            alone.mix(np.zeros(2))
        assert (alone.mix(torch.tensor(2.0)), alone.exchange(torch.tensor(2.0)), alone.weights()) == (2, {}, {0: 1})


def launch(launcher: str, folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={NODES}", *arguments]
    command = mpirun.command(NODES, *arguments) if launcher == "mpirun" else torchrun
    return subprocess.run(command, cwd=folder, env=mpirun.environment(), capture_output=True, text=True, check=False)


LAUNCHES = [("torchrun", "shared-memory"), ("torchrun", "gloo"), ("mpirun", "mpi")]


@cache
def simulate_every_call() -> list[dict[str, Any]]:
    return [vars(decentral.run_program(every_call.program, nodes=NODES, **each)) for each in every_call.SETTINGS]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(("launcher", "transport"), LAUNCHES)
def test_a_program_gives_every_rank_the_simulated_result(launcher: str, transport: str, tmp_path: Path) -> None:
    job = launch(launcher, tmp_path, every_call.__file__, transport)
    assert job.returncode == 0, job.stderr
    for rank in range(NODES):
        torch.testing.assert_close(torch.load(tmp_path / f"{rank}.pt"), simulate_every_call(), rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(("launcher", "transport"), LAUNCHES)
def test_a_job_with_unequal_shapes_ends_and_names_them(launcher: str, transport: str, tmp_path: Path) -> None:
    lines = ["import decentral, torch", f"decentral.init({transport!r})", "ring = decentral.neighbors()"]
    lines += ["for size in (3, 3 + 90_000 * (decentral.rank() == 0), 3): ring.mix(torch.zeros(size))"]
    (tmp_path / "shapes.py").write_text("\n".join(lines))
    job = launch(launcher, tmp_path, "shapes.py")
    assert job.returncode != 0
    assert re.search(r"decentral: node \d calls mix of float32 \((3|90003),\), and node \d mix of", job.stderr)
    assert not re.search("SIGABRT|Process received signal", job.stderr)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("launcher", ["torchrun", "mpirun"])
def test_consensus_in_ten_lines_contracts_by_the_second_eigenvalue(launcher: str, tmp_path: Path) -> None:
    job = launch(launcher, tmp_path, str(CONSENSUS))
    rates = [float(rate) for rate in re.findall(r"shrinks by ([\d.]+)", job.stdout)]
    assert rates == pytest.approx([(1 + 2 * np.cos(np.pi / NODES)) / 3] * NODES, abs=1e-4), job.stderr
    assert len([line for line in CONSENSUS.read_text().splitlines()[1:] if line]) <= 10
