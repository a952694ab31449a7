"""The command line: its commands and exit codes.

Exit codes: 0 success, 2 bad input, 3 missing environment, 4 lost neighbor or timeout, 5 diverged, 130 interrupted, 143
ended by SIGTERM, after a checkpoint if possible. Exit code 1 comes with a traceback and means a bug in decentral.
"""

import os
import signal
import sys
import warnings
from contextlib import nullcontext
from typing import Annotated, Any

import typer

from decentral import __version__
from decentral.cli import (
    bench,
    bench_cluster,
    bench_compress,
    bench_large,
    chaos,
    check,
    compare,
    data,
    doctor,
    experiments,
    explain,
    export,
    join,
    launch,
    new,
    report,
    simulate,
    speedup,
    status,
    stop,
    supervise,
    sweep,
    topology,
    topology_explain,
    topology_plan,
    topology_population,
    topology_rank,
    topology_walk,
    trace,
    train,
)
from decentral.cli.console import JsonOutput, report_error
from decentral.config.notices import print_stderr, print_warnings
from decentral.errors import INTERRUPTED, explain_error
from decentral.runtime.launch.launchers.detection import RETURNS, STARTED_BY, is_first_rank, is_rank
from decentral.runtime.launch.launchers.repeated_errors import print_once_per_host
from decentral.runtime.launch.process_settings import IS_COMMAND_LINE

UsageError: Any = typer.BadParameter.__base__  # not imported from click, which newer versions of typer bundle

app = typer.Typer(
    name="decentral",
    help="Decentralized training for PyTorch: train over slow networks or on any graph, and compare with DDP.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",
)
TRAIN = "Train and compare"
PREPARE = "Prepare"
RESULTS = "Results"
FAULTS = "Fault tolerance"
TOOLS = "Tools"
app.command("train", rich_help_panel=TRAIN)(train.train)
app.command("simulate", rich_help_panel=TRAIN)(simulate.simulate)
app.command("speedup", rich_help_panel=TRAIN)(speedup.speedup)
app.command("sweep", rich_help_panel=TRAIN)(sweep.sweep)
app.command("compare", rich_help_panel=TRAIN)(compare.compare)
app.command("new", rich_help_panel=PREPARE)(new.new)
app.command("list", rich_help_panel=PREPARE)(experiments.list_)
app.command("check", rich_help_panel=PREPARE)(check.check)
app.command("explain", rich_help_panel=PREPARE)(explain.explain)
app.command("launch", rich_help_panel=PREPARE)(launch.launch)
app.command("report", rich_help_panel=RESULTS)(report.report)
app.command("export", rich_help_panel=RESULTS, help=export.HELP)(export.export)
app.command("supervise", rich_help_panel=FAULTS, context_settings={"allow_interspersed_args": False})(
    supervise.supervise
)
app.command("join", rich_help_panel=FAULTS)(join.join)
app.command("status", rich_help_panel=FAULTS)(status.status)
app.command("stop", rich_help_panel=FAULTS)(stop.stop)
app.command("chaos", rich_help_panel=FAULTS)(chaos.chaos)
app.command("doctor", rich_help_panel=TOOLS)(doctor.doctor)
topology.app.command("explain")(topology_explain.explain)
topology.app.command("plan")(topology_plan.plan)
topology.app.command("rank")(topology_rank.rank)
topology.app.command("walk")(topology_walk.walk)
topology.app.command("population")(topology_population.population)
bench.app.command("compress")(bench_compress.compress)
bench.app.command("cluster")(bench_cluster.cluster)
bench.app.command("large")(bench_large.large)
app.add_typer(topology.app, name="topology", rich_help_panel=PREPARE)
app.add_typer(data.app, name="data", rich_help_panel=PREPARE)
app.add_typer(trace.app, name="trace", rich_help_panel=RESULTS)
app.add_typer(bench.app, name="bench", rich_help_panel=TOOLS)


def _print_version(is_asked: bool) -> None:
    if is_asked:
        typer.echo(f"decentral {__version__}")
        raise typer.Exit


@app.callback()
def _declare_options(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    pass


def run() -> None:
    """Run the command line: the entry point of `decentral` and `python -m decentral`."""
    IS_COMMAND_LINE.set()
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # no socket warnings of torch beside our one-line errors
    if is_first_rank() and RETURNS not in os.environ:
        print_warnings()
    else:
        warnings.simplefilter("ignore")
    if STARTED_BY in os.environ:
        os.dup2(2, 1)  # stdout is for the launcher's results, and libraries such as gloo write to it past `sys.stdout`
    quiet = "--json" in sys.argv or STARTED_BY in os.environ
    with JsonOutput.reserve_stdout() if quiet else nullcontext():
        code = _run_app()
    is_interrupted_rank = code == INTERRUPTED and is_rank()  # whose threads of gloo would abort the process
    if code and (is_interrupted_rank or "mpi4py.MPI" in sys.modules or _has_used_gpu()):
        # At a normal exit MPI and NCCL wait for all ranks, forever if one of them has failed.
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
    sys.exit(code or 0)


def _has_used_gpu() -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and bool(torch.cuda.is_initialized())


def _run_app() -> int | None:
    try:
        code: int | None = app(standalone_mode=False)
    except UsageError as error:
        print_once_per_host(error.format_message(), error.show)
        return int(error.exit_code)
    except (KeyboardInterrupt, typer.Abort):
        print_stderr("interrupted")
        return INTERRUPTED
    except BrokenPipeError:
        sys.stderr.close()  # the reader has exited; Python would print an error when it flushes stdout at exit
        return 0
    except Exception as error:
        if (explained := explain_error(error)) is None:
            raise
        code = report_error(explained)
    if code == INTERRUPTED and STARTED_BY not in os.environ:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # torchrun interrupts its ranks a second time
        print_stderr("interrupted; the results recorded so far are kept")
    return code
