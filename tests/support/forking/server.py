"""The fork server: `python -P server.py DESCRIPTOR [MODULE ...]`, with a listening socket and further imports.

It ends when its input does. The server itself never returns from `serve`. Each forked process does, and then runs its
program and exits as any Python process: with tracebacks, `atexit` and the wait for threads.
"""

import atexit
import builtins
import ctypes
import fcntl
import gc
import importlib
import importlib.util
import io
import marshal
import os
import select
import signal
import socket
import sys
import tempfile
import weakref
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, ModuleType

PRELOADED = (
    "torch._dynamo",  # by every optimizer
    "torch.distributed.checkpoint",  # by the `state_dict` of a wrapped model
    "torch.distributed.run",
    "encodings.idna",  # by every name of a host
    "decentral.cli.main",
    "decentral.experiment.launching.train",
    "decentral.integrations.loop.api",
    "decentral.integrations.loop.session",
    "decentral.runtime.launch.supervision.script_job",
    "decentral.runtime.transport.openers",
)
TORN_DOWN = ("sys", "builtins", "__main__", "decentral", "torch.distributed.distributed_c10d")
"""Preloaded modules that may hold links, groups and threads, whose end at the exit is part of what is tested."""
ENTERED_NAMESPACES = ("net", "uts", "ipc", "mnt")
SHARED_NAMESPACES = ("pid", "user", "time")
"""Those that a running process cannot enter; a proxy in another one runs its program itself."""
LIBC = ctypes.CDLL(None, use_errno=True)
_PIDFD_OPEN = 434  # the number of that system call of Linux
_LARGEST_REQUEST = 1 << 20
_MOST_DESCRIPTORS = 250


@dataclass(frozen=True)
class Request:
    """How a proxy was started.

    Attributes:
        program: `["-m", NAME]`, `["-c", CODE]` or `[FILE]`.
        descriptors: numbers of its open files.
        copies: the same files in this process.
    """

    pid: int
    executable: str
    program: list[str]
    argv: list[str]
    path: list[str]
    has_safe_path: bool
    is_unbuffered: bool
    environment: dict[str, str]
    descriptors: list[int]
    copies: list[int]


@dataclass(frozen=True)
class Child:
    """A forked process; `ended` is a descriptor that can be read once it has ended."""

    pid: int
    ended: int
    proxy: socket.socket


def open_pidfd(pid: int) -> int:
    """Do what `os.pidfd_open` does, which conda's and uv's Pythons lack."""
    if (descriptor := LIBC.syscall(_PIDFD_OPEN, pid, 0)) < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    return descriptor


def preload(further: list[str]) -> None:
    gc.disable()  # imports leave little garbage, and the searches for it would take seconds
    atexit.register(spare_modules, spared := [])  # before all others, so that it runs after them
    # torch imports Triton if it is installed. Spared at the exit, it would end each process's output with its "leaks".
    sys.modules["triton"] = None
    for name in (*PRELOADED, *further):
        importlib.import_module(name)
    del sys.modules["triton"]
    warm_up()
    # Tests have more ranks than cores, where a rank that waits actively only takes time from the others.
    importlib.import_module("decentral.runtime.transport.media.active_waiting").ACTIVE_S = 0
    spared += [name for name in sys.modules if not name.startswith(TORN_DOWN)]
    for finalizer in gc.get_objects():
        if type(finalizer) is weakref.finalize:  # torch has one for each of its libraries of operators
            finalizer.atexit = False
    gc.freeze()  # or the collector of each forked process would write to all pages, and so copy them
    gc.enable()


def warm_up() -> None:
    """Build what most processes would build at its first use: pydantic's schemas, numba's loops, and the versions."""
    import torch

    from decentral.config.loading import validate_sections
    from decentral.config.registry import METHODS, class_of
    from decentral.config.resolved_methods import resolve_methods
    from decentral.experiment.results.run_folder import collect_versions
    from decentral.primitives import weighted_sum
    from decentral.primitives.warm_up import load_sweep_loop, load_tree_loops

    for method in METHODS:
        class_of(method)
    for method in ("dsgd", "streaming"):
        resolve_methods(validate_sections(algorithm={"name": method}))
    class_of("dsgd")(local=None).build_mixer()
    load_sweep_loop(torch.float32)
    load_tree_loops()
    weighted_sum.warm_up(torch.float32)
    collect_versions()


def spare_modules(names: list[str]) -> None:
    """Keep Python from tearing down these modules at its exit, which would take longer than most programs."""
    modules = [sys.modules.pop(name, None) for name in names]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(modules))


def serve(listener: socket.socket, further: list[str]) -> Request:
    """Fork a process for each proxy that connects, and return its request in that process."""
    if sys.stdin in select.select([listener, sys.stdin], [], [])[0]:  # many sessions start no process
        os._exit(0)
    preload(further)
    children: list[Child] = []
    while True:
        watched = [listener, sys.stdin, *(each for child in children for each in (child.ended, child.proxy))]
        ready, _, _ = select.select(watched, [], [])
        # A proxy sends nothing after its request, so its connection is ready only once it has been killed.
        for child in [child for child in children if {child.ended, child.proxy, sys.stdin} & {*ready}]:
            end_child(child)
            children.remove(child)
        if sys.stdin in ready:
            os._exit(0)
        if listener in ready:
            proxy, _ = listener.accept()
            if (request := receive_request(proxy)) is None:
                proxy.close()
            elif pid := os.fork():
                children.append(adopt_child(pid, proxy, request))
            else:
                for connection in (listener, proxy, *(child.proxy for child in children)):
                    connection.close()
                close_all([child.ended for child in children])
                return request


def receive_request(proxy: socket.socket) -> Request | None:
    """Return what a proxy asks for; None if it has ended, or if a fork could not be like it."""
    message, copies, _, _ = socket.recv_fds(proxy, _LARGEST_REQUEST, _MOST_DESCRIPTORS)
    if not message:
        return None
    request = Request(**marshal.loads(message), copies=copies)
    is_same_python = Path(request.executable).parent == Path(sys.executable).parent
    if is_same_python and not list_other_namespaces(request.pid, SHARED_NAMESPACES):
        return request
    close_all(copies)
    return None


def adopt_child(pid: int, proxy: socket.socket, request: Request) -> Child:
    close_all(request.copies)
    with suppress(OSError):  # the proxy may have been killed
        proxy.send(str(pid).encode())
    return Child(pid, open_pidfd(pid), proxy)


def end_child(child: Child) -> None:
    """Kill a forked process unless it has ended, and tell its proxy the exit code."""
    os.kill(child.pid, signal.SIGKILL)
    _, status = os.waitpid(child.pid, 0)
    os.close(child.ended)
    with child.proxy, suppress(OSError):
        child.proxy.send(str(os.waitstatus_to_exitcode(status)).encode())


def close_all(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


def list_other_namespaces(pid: int, kinds: tuple[str, ...]) -> list[Path]:
    """Return the files of those namespaces of a process in which this one is not."""
    others = []
    for kind in kinds:
        theirs = Path(f"/proc/{pid}/ns/{kind}")
        with suppress(OSError):  # the kernel may lack this kind, or the process have been killed
            if theirs.readlink() != Path(f"/proc/self/ns/{kind}").readlink():
                others.append(theirs)
    return others


def enter_place(pid: int) -> None:
    """Enter the namespaces and the working folder of a process."""
    folder = os.open(f"/proc/{pid}/cwd", os.O_RDONLY)
    namespaces = [os.open(path, os.O_RDONLY) for path in list_other_namespaces(pid, ENTERED_NAMESPACES)]
    for namespace in namespaces:
        if LIBC.setns(namespace, 0):
            raise OSError(ctypes.get_errno(), f"a namespace of process {pid} cannot be entered")
    os.fchdir(folder)
    close_all([folder, *namespaces])


def take_files(request: Request) -> None:
    """Give the proxy's files their numbers, and make Python's standard streams for them."""
    first_free = max(request.descriptors) + 1
    moved = [fcntl.fcntl(copy, fcntl.F_DUPFD, first_free) for copy in request.copies]
    close_all(request.copies)
    for source, descriptor in zip(moved, request.descriptors, strict=True):
        os.dup2(source, descriptor)
    close_all(moved)
    sys.stdin = sys.__stdin__ = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = sys.__stdout__ = open_output(1, request.is_unbuffered, "strict")
    sys.stderr = sys.__stderr__ = open_output(2, request.is_unbuffered, "backslashreplace")


def open_output(descriptor: int, is_unbuffered: bool, errors: str) -> io.TextIOWrapper:
    file = open(descriptor, "wb", buffering=0 if is_unbuffered else -1, closefd=False)  # noqa: SIM115
    by_line = descriptor == 2 or file.isatty()
    return io.TextIOWrapper(file, errors=errors, line_buffering=by_line, write_through=is_unbuffered)


def take_settings(request: Request) -> None:
    """Take the proxy's environment and arguments, and renew what the preloaded modules have derived from others."""
    os.environ.clear()
    os.environ.update(request.environment)
    sys.argv = request.argv
    sys.path[:] = request.path
    sys.path_importer_cache.clear()
    tempfile.tempdir = None
    sys.modules["torch"].seed()
    sys.modules["numpy"].random.seed()
    importlib.reload(sys.modules["decentral"])  # it looks whether this is a rank that returns


def load_program(request: Request) -> tuple[CodeType, ModuleType]:
    """Return the code of the program and a new `__main__` for it, as the interpreter would make them."""
    main = ModuleType("__main__")
    main.__builtins__ = builtins
    option, target = request.program[0], request.program[-1]
    folder = {"-c": "", "-m": os.getcwd()}.get(option, str(Path(target).resolve().parent))
    if not request.has_safe_path:
        sys.path.insert(0, folder)
    if option == "-c":
        return compile(target, "<string>", "exec"), main
    if option != "-m":
        main.__file__ = os.path.abspath(target)
        return compile(Path(target).read_bytes(), main.__file__, "exec"), main
    spec = importlib.util.find_spec(target)
    if spec is None:
        sys.exit(f"{sys.executable}: No module named {target}")
    if spec.submodule_search_locations is not None:
        spec = importlib.util.find_spec(f"{target}.__main__")
    main.__spec__ = spec
    main.__package__ = spec.parent
    main.__file__ = sys.argv[0] = spec.origin
    return spec.loader.get_code(spec.name), main


def skip_static_destructors() -> None:
    """End the process once Python has: libtorch would take a third of a second to unregister its operators."""
    if hasattr(LIBC, "on_exit"):  # glibc has it
        LIBC.on_exit(LIBC._exit, None)


def run_program(request: Request) -> None:
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # which the server lacks in a shell's background job
    skip_static_destructors()
    enter_place(request.pid)
    take_files(request)
    take_settings(request)
    code, sys.modules["__main__"] = load_program(request)
    exec(code, vars(sys.modules["__main__"]))


if __name__ == "__main__":
    run_program(serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:]))
