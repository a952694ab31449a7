"""Ranks of one host share memory under every Python for Linux, and are linked by gloo where they cannot."""

import ast
import errno
import sys
from collections.abc import Callable
from pathlib import Path

import networkx as nx
import pytest
import torch

from decentral.errors import MissingEnvironmentError
from decentral.runtime.launch.checks.doctor import shared_memory_finding
from decentral.runtime.launch.world import World
from decentral.runtime.transport.media import memory_files
from decentral.topology.topology import Topology
from tests.algorithms.contract.cases import CASES, OPTIMIZERS, built, common_start
from tests.algorithms.contract.problems import LAYOUTS, Quadratics
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.contract.runs import Run, play, same, simulate
from tests.algorithms.contract.stepped_rank import build_rank
from tests.cli.paced_jobs import TRAIN, Jobs
from tests.cli.paced_jobs import jobs as jobs
from tests.platforms.stand_ins import ABSENT_IN_CONDA, imitate_conda, imitate_in_children, imitate_macos

ROOT = Path(__file__).parents[2]
RING = Topology.static("ring", nx.cycle_graph(3), "metropolis")
ROUNDS = 3
Imitate = Callable[[pytest.MonkeyPatch], None]


def forbid_memory_files(patch: pytest.MonkeyPatch) -> None:
    """As a sandbox does that filters system calls."""

    def refuse(*_: object) -> int:
        raise OSError(errno.ENOSYS, "Function not implemented")

    patch.setattr(memory_files, "create_shared_file", refuse)


SYSTEMS = [(imitate_conda, "shared memory"), (imitate_macos, "gloo"), (forbid_memory_files, "gloo")]


@pytest.mark.parametrize("survive", [False, True])
@pytest.mark.parametrize(("imitate", "expected"), SYSTEMS)
@pytest.mark.diagonal
def test_gossip_takes_the_link_that_the_system_has(
    imitate: Imitate, expected: str, survive: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Conda's Python lacks `F_SEAL_SHRINK`, and on macOS a listener would be opened in vain."""
    imitate(monkeypatch)
    problem = Quadratics.draw(3, noisy_rounds=ROUNDS)
    algorithm = built("dsgd", CASES["dsgd"]["atc"], OPTIMIZERS["momentum"])
    start, layout = torch.from_numpy(common_start(problem)), LAYOUTS["many blocks"]

    def work(world: World) -> tuple[set[str], Run]:
        driver = build_rank(world, RING, problem.gradient(world.rank), run=1, epoch=0)
        try:
            names = {link.name for link in driver._exchanges.links.values()}
            return names, play(algorithm, driver, RING, start, ROUNDS, layout)
        finally:
            driver.close()

    simulated = simulate(algorithm, RING, problem.answers(), start, ROUNDS, layout=layout)
    for rank, (names, run) in enumerate(on_ranks(3, work, wire="auto", survive=survive)):
        assert names == {"TCP" if survive and expected == "gloo" else expected}
        assert same(run.states[rank], simulated.states[rank])
    assert (shared_memory_finding().verdict == "ok") == (expected == "shared memory")


@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize(("imitate", "expected"), SYSTEMS)
def test_all_reduce_takes_the_link_that_the_system_has(
    imitate: Imitate, expected: str, ranks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate(monkeypatch)

    def work(world: World) -> tuple[str, float]:
        group, x = world.prepare_groups(0).build_world_group(), torch.ones(1)
        group.all_reduce(x, 20.0)
        group.close()
        return group.name, float(x)

    assert on_ranks(ranks, work, wire="auto") == [(expected, ranks)] * ranks


def test_shared_memory_is_refused_where_there_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    imitate_macos(monkeypatch)
    with pytest.raises(MissingEnvironmentError, match=r"share no memory.*use auto"):
        on_ranks(2, lambda world: world.build_connector(0).connect([1 - world.rank]), wire="shared-memory")


def test_no_module_uses_a_name_that_condas_python_lacks() -> None:
    """The source is read, since tests of some modules, such as the network lab, need root."""
    sources = {path: path.read_text() for folder in ("decentral", "launch") for path in (ROOT / folder).rglob("*.py")}
    uses = [
        f"{path.name}: {ast.unparse(node)}"
        for path, source in sources.items()
        if any(name in source for name in ABSENT_IN_CONDA)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute) and node.attr.startswith(ABSENT_IN_CONDA)
    ]
    assert uses == ["memory_files.py: _LIBC.memfd_create"]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_a_killed_rank_comes_back(jobs: Jobs) -> None:
    """Without shared memory, its new links cannot begin with a pool of shared frames."""
    variables = imitate_in_children(imitate_macos, jobs.folder)
    process = jobs.start(sys.executable, *TRAIN, "-s", "transport.restarts=1", **variables)
    jobs.kill(1)
    jobs.find(1)
    jobs.finish(process)
    assert "linked to nodes 1, 2 (TCP)" in jobs.log
