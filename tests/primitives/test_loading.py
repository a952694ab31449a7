"""The definition stands in until a loop is worth loading, and no step waits for numba's compiler."""

import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

from decentral.primitives.loops.loading import PATIENCE, Loader

MODULE = """
import os
from pathlib import Path
from decentral.compiled import jit

@jit
def double(x):
    return 2 * x

def call_loop(number):
    double(number)
    Path(__file__).with_name(f"called-by-{os.getpid()}").touch()
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """A module with a loop that no cache has."""
    (tmp_path / "new_loop.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("new_loop")
    del sys.modules["new_loop"]


@pytest.mark.processes
def test_another_process_compiles_a_loop_and_this_one_reads_it(module: ModuleType, tmp_path: Path) -> None:
    loader = Loader(module.call_loop, 3)
    assert not loader.is_ready(PATIENCE)
    assert not module.double._compiled.signatures
    assert loader._compiler.wait(100) == 0
    assert loader.is_ready(1)
    assert sum(module.double._compiled.stats.cache_hits.values()) == 1
    assert len([*tmp_path.glob("called-by-*")]) == 2


def test_a_process_that_can_start_no_other_compiles_itself(module: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", str(Path(module.__file__).with_name("absent")))
    assert Loader(module.call_loop, 3).is_ready(PATIENCE)
    assert module.double._compiled.signatures


def test_numba_is_imported_only_for_enough_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "numba", raising=False)
    monkeypatch.setattr(Loader, "_read_cache", Loader.load)
    loader = Loader(lambda: None)
    assert [loader.is_ready(PATIENCE // 3) for _ in range(4)] == [False, False, True, True]
