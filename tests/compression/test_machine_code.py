"""Machine code is compiled once for all processes, and a file that does not fit is never run."""

import ctypes
from collections.abc import Callable
from pathlib import Path

import pytest
from llvmlite import ir

from decentral.compression.fusion import machine_code
from decentral.compression.fusion.lanes import INT64


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_code, "CACHE_FOLDER", tmp_path / "cache")


def call(key: str, result: int) -> int:
    """Load and call a function; it returns `result` if it had to be compiled."""

    def write_module() -> ir.Module:
        module = ir.Module()
        function = ir.Function(module, ir.FunctionType(INT64, []), "constant")
        ir.IRBuilder(function.append_basic_block()).ret(INT64(result))
        return module

    return ctypes.CFUNCTYPE(ctypes.c_int64)(machine_code.load_function("constant", key, write_module))()


def test_code_is_compiled_once_for_each_key() -> None:
    assert [call("a", 1), call("b", 2), call("a", 3), call("b", 4)] == [1, 2, 1, 2]


@pytest.mark.parametrize("damage", [lambda _: b"", lambda content: content[:-9], lambda content: content[:-1] + b"!"])
def test_a_damaged_file_is_replaced(damage: Callable[[bytes], bytes]) -> None:
    call("a", 1)
    (path,) = machine_code.CACHE_FOLDER.iterdir()
    path.write_bytes(damage(path.read_bytes()))
    assert [call("a", 2), call("a", 3)] == [2, 2]


def test_code_of_other_sources_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert {"kernels.py", "lanes.py", "level_codes.py", "block_levels.py"} < {p.name for p in machine_code._SOURCES}
    source = tmp_path / "source.py"
    monkeypatch.setattr(machine_code, "_SOURCES", [source])
    monkeypatch.setattr(machine_code, "_digest_compiler", machine_code._digest_compiler.__wrapped__)
    for edition in (1, 2):
        source.write_text(str(edition))
        assert call("a", edition) == edition
    assert len([*machine_code.CACHE_FOLDER.iterdir()]) == 1


def test_another_processor_gets_its_own_code(monkeypatch: pytest.MonkeyPatch) -> None:
    call("a", 1)
    with monkeypatch.context() as patch:
        patch.setattr(machine_code.binding, "get_host_cpu_name", lambda: "")
        assert call("a", 2) == 2
    assert call("a", 3) == 1


def test_without_a_writable_folder_each_load_compiles() -> None:
    machine_code.CACHE_FOLDER.touch()
    assert [call("a", 1), call("a", 2)] == [1, 2]
