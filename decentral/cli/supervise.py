"""`decentral supervise SCRIPT`: run a script of the user's own as ranks that outlive each other."""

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
        typer.Option("--nproc", min=1, metavar="N", help="Ranks to start here; a launcher sets them itself."),
    ] = None,
    restarts: Annotated[
        int, typer.Option("--restarts", min=0, max=1000, metavar="K", help="How often each rank is started again.")
    ] = 3,
    join: Annotated[
        str | None,
        typer.Option("--join", metavar="HOST:PORT", help="Add ranks to the running job that has a host there."),
    ] = None,
    is_module: Annotated[bool, typer.Option("--module", "-m", help="SCRIPT is a module, as for `python -m`.")] = False,
    interface: Annotated[
        str | None, typer.Option("--interface", metavar="NAME", help="Network interface between hosts, such as eth0.")
    ] = None,
    connect_timeout_s: Annotated[
        float, typer.Option("--connect-timeout", metavar="SECONDS", help="How long supervisors wait for each other.")
    ] = 120.0,
) -> None:
    """Run your own script as ranks that outlive each other, and start a killed rank again.

    Alone, it starts all ranks. As a rank of torchrun, mpirun or srun, it supervises one, so that the launcher sees no
    failure. The script calls `decentral.init({"survive": True})`. Options of this command come before the script.
    """
    with import_without_collection():
        from decentral.runtime.launch.supervision.script_job import build_command, build_transport, supervise_script

    command = build_command(words, is_module=is_module)
    transport = build_transport(interface, connect_timeout_s)
    # Not typer.Exit, to which `run` adds a line about an experiment's results.
    raise SystemExit(supervise_script(command, nproc, restarts, transport, print_stderr, join))
