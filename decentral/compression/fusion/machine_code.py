"""Turns a module of LLVM into machine code for this processor, and keeps the code on disk for later processes.

A node that streams needs dozens of kernels, and each takes up to a tenth of a second to compile. The files are beside
Python's own compiled files. Where that folder is not writable, they are in the user's cache, as numba's are. Without
either, each process compiles for itself.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from hashlib import sha256
from importlib.util import cache_from_source
from pathlib import Path
from typing import Any

import llvmlite
from llvmlite import binding, ir

from decentral.compression import block_levels

CACHE_FOLDER = Path(cache_from_source(__file__)).parent
_PACKAGE = Path(block_levels.__file__).parent
_SOURCES = (*sorted(_PACKAGE.glob("fusion/*.py")), *sorted(_PACKAGE.glob("trees/*.py")), Path(block_levels.__file__))
"""The files that decide what a kernel computes."""
_CHECKSUM_BYTES = sha256().digest_size


def load_function(name: str, key: str, write_module: Callable[[], ir.Module]) -> int:
    """Return the address of a function in machine code, which stays valid until the process ends.

    Args:
        name: the function's name in the module.
        key: a text that differs for different modules.
        write_module: returns the module; it is called only if the cache has no valid code for the key.
    """
    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    processor = binding.get_host_cpu_name()
    features = binding.get_host_cpu_features().flatten()
    machine = binding.Target.from_default_triple().create_target_machine(cpu=processor, features=features, jit=True)
    digest = sha256(f"{key} {machine.triple} {processor} {features}".encode()).hexdigest()
    paths = [folder / f"{name}-{digest[:32]}.o" for folder in _list_folders()]
    code = next(filter(None, map(_read_code, paths)), None)
    if code is None:
        code = machine.emit_object(_parse(write_module()))
        _write_code(paths, code)
    engine = binding.create_mcjit_compiler(_parse(ir.Module()), machine)
    engine.add_object_file(binding.ObjectFileRef.from_data(code))
    engine.finalize_object()
    address: int = engine.get_function_address(name)
    engine.detach()  # or its end would free the code
    return address


def _list_folders() -> Iterator[Path]:
    """Yield the folders for machine code: that of the installation, and the user's for this installation."""
    yield CACHE_FOLDER
    with suppress(RuntimeError):  # the user has no home
        named = Path(os.environ.get("XDG_CACHE_HOME", ""))
        user_cache = named if named.is_absolute() else Path.home() / ".cache"
        yield user_cache / "decentral" / f"kernels-{sha256(bytes(CACHE_FOLDER)).hexdigest()[:16]}"


def _parse(module: ir.Module) -> Any:
    return binding.parse_assembly(str(module), binding.create_context())


def _read_code(path: Path) -> bytes | None:
    """Return the code in a file; None if the file is missing, damaged, still being written, or of other sources."""
    try:
        with path.open("rb") as file:
            owner = os.fstat(file.fileno()).st_uid
            content = file.read()
    except OSError:
        return None
    if path.parent != CACHE_FOLDER and owner != os.geteuid():  # a user's cache may be in /tmp, where anybody can write
        return None
    code = content[_CHECKSUM_BYTES:]
    return code if content[:_CHECKSUM_BYTES] == _compute_checksum(code) else None


def _write_code(paths: list[Path], code: bytes) -> None:
    """Write the code to the first path that is writable. If none is, a later process compiles the code again."""
    content = _compute_checksum(code) + code
    for path in paths:
        with suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            return


def _compute_checksum(code: bytes) -> bytes:
    return sha256(_digest_compiler() + code).digest()


@cache
def _digest_compiler() -> bytes:
    """Return a digest that changes with the release of LLVM, and with any edit of the sources of kernels."""
    return sha256(b"".join([llvmlite.__version__.encode(), *(path.read_bytes() for path in _SOURCES)])).digest()
