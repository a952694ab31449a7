"""`decentral supervise SCRIPT`: run a user's script as a fault-tolerant job."""

from typing import Annotated

import typer

from decentral.cli.imports import import_without_collection
from decentral.config.notices import print_stderr


def supervise(
    words: Annotated[
        list[str],
        typer.Argument(metavar="SCRIPT [ARGS]...", help="A Python file and its arguments, or any command after `--`."),
    ],
    nproc: Annotated[
        int | None,
        typer.Option("--nproc", min=1, metavar="N", help="Ranks to start on this host; omit it under a launcher."),
    ] = None,
    restarts: Annotated[
        int, typer.Option("--restarts", min=0, max=1000, metavar="K", help="Maximum number of restarts per rank.")
    ] = 3,
    join: Annotated[
        str | None,
        typer.Option(
            "--join", metavar="HOST:PORT", help="Add ranks to a running job; give the address of one of its hosts."
        ),
    ] = None,
    is_module: Annotated[bool, typer.Option("--module", "-m", help="SCRIPT is a module, as for `python -m`.")] = False,
    interface: Annotated[
        str | None, typer.Option("--interface", metavar="NAME", help="Network interface between hosts, such as eth0.")
    ] = None,
    connect_timeout_s: Annotated[
        float, typer.Option("--connect-timeout", metavar="SECONDS", help="How long supervisors wait for each other.")
    ] = 120.0,
) -> None:
    """Run your own script as a fault-tolerant job, and restart ranks that are killed.

    Without a launcher, it starts all ranks; under one, each instance supervises one rank. If the script calls
    `decentral.init({"survive": True})`, the other ranks continue during a restart. Otherwise all restart, and the
    script must load its own checkpoint. Put this command's options before the script.
    """
    with import_without_collection():
        from decentral.runtime.launch.supervision.script_job import build_command, build_transport, supervise_script

    command = build_command(words, is_module=is_module)
    transport = build_transport(interface, connect_timeout_s)
    # Not typer.Exit, to which `run` adds a line about an experiment's results.
    raise SystemExit(supervise_script(command, nproc, restarts, transport, print_stderr, join))
