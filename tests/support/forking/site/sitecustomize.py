"""Let the fork server run the program of this Python process, which waits for it as a proxy.

Python imports this file before the program. It imports little, since every forked process pays for that.
"""

import marshal
import os
import signal
import socket
import sys
from contextlib import suppress

SERVER_VARIABLE = "DECENTRAL_TESTS_FORK_SERVER"
FORWARDED_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
PARENT_POLL_S = 0.2
PROXY_NAME = "proxy-"
"""Begins the name of a proxy, as `ps` shows it; the id of the forked process follows."""


def find_program() -> list[str] | None:
    """Return `["-m", NAME]`, `["-c", CODE]` or `[FILE]`; None for an interpreter with options that a fork lacks."""
    words = sys.orig_argv[1:]
    while words and words[0] in ("-u", "-P"):
        words = words[1:]
    if words and words[0] in ("-m", "-c"):
        return words[:2]
    return words[:1] if words and os.path.isfile(words[0]) else None


def list_descriptors() -> list[int]:
    """Return the files that this process has inherited."""
    descriptors = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # that of the listing itself is closed by now
            if os.get_inheritable(descriptor):
                descriptors.append(descriptor)
    return descriptors


def request_fork(connection: socket.socket, program: list[str]) -> int | None:
    """Return the id of the forked process; None if the server declines."""
    descriptors = list_descriptors()
    request = {
        "pid": os.getpid(),
        "executable": sys.executable,
        "program": program,
        "argv": sys.argv,
        "path": sys.path,
        "has_safe_path": sys.flags.safe_path,
        "is_unbuffered": sys.stderr.write_through,
        "environment": dict(os.environ),
        "descriptors": descriptors,
    }
    socket.send_fds(connection, [marshal.dumps(request)], descriptors)
    if not (answer := connection.recv(16)):
        return None
    for descriptor in descriptors:  # or a pipe that the forked process closes would stay open
        os.close(descriptor)
    return int(answer)


def send_signal(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def wait_for_exit_code(connection: socket.socket, pid: int, parent: int) -> int:
    """Return the exit code of the forked process; a negative one is the signal that has ended it."""
    for number in FORWARDED_SIGNALS:
        signal.signal(number, lambda received, _: send_signal(pid, received))
    with open("/proc/self/comm", "w") as name:
        name.write(f"{PROXY_NAME}{pid}")
    connection.settimeout(PARENT_POLL_S)
    while True:
        with suppress(TimeoutError):
            return int(connection.recv(16) or -signal.SIGKILL)
        if os.getppid() != parent:
            parent = os.getppid()
            send_signal(pid, signal.SIGTERM)


def exit_with(code: int) -> None:
    if code < 0:
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


def run_as_proxy() -> None:
    """Have the program forked and exit with its code, or return so that this process runs it."""
    address, program, parent = os.environ.get(SERVER_VARIABLE), find_program(), os.getppid()
    if address is None or program is None:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        if connection.connect_ex(address) == 0 and (pid := request_fork(connection, program)) is not None:
            exit_with(wait_for_exit_code(connection, pid, parent))


if __name__ == "sitecustomize":
    run_as_proxy()
