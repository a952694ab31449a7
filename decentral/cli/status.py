"""`decentral status JOB`: show the nodes of a running job."""

import json as json_module
import sys
from contextlib import suppress
from time import sleep
from typing import Annotated, Any

import typer

from decentral.cli.console import JsonOutput, print_json
from decentral.cli.imports import import_without_collection
from decentral.cli.options import AsJson
from decentral.config.notices import print_stderr
from decentral.experiment.report.console import print_table, stdout

WATCH_EVERY_S = 2.0
_TITLES = ("Node", "Host", "State", "Step", "Steps/s", "Seen", "Links", "Sync", "Bottleneck")


def status(
    job: Annotated[str, typer.Argument(metavar="JOB", help="HOST:PORT of any host of the job, or its run folder.")],
    watch: Annotated[
        bool, typer.Option("--watch", help="Refresh every two seconds; with `--json`, print one line per update.")
    ] = False,
    json: AsJson = False,
) -> None:
    """Show each node of a running job: step, throughput, last heartbeat, links, sync time and its bottleneck.

    If the job was started with DECENTRAL_SECRET, set the same value.
    """
    with import_without_collection():
        from decentral.experiment.launching.status import NoJobError, read_status
    job_status = read_status(job)
    if not watch and json:
        print_json(job_status)
    elif not watch:
        _print_nodes(job_status["nodes"])
    else:
        with suppress(KeyboardInterrupt):
            while True:
                _print_update(job_status, as_json=json)
                sleep(WATCH_EVERY_S)
                try:
                    job_status = read_status(job)
                except NoJobError:
                    print_stderr(f"the job has ended, or no longer answers at {job}")
                    return


def _print_update(job_status: dict[str, Any], *, as_json: bool) -> None:
    stream = JsonOutput.stream or sys.stdout
    if as_json:
        stream.write(json_module.dumps(job_status) + "\n")
    else:
        if stream.isatty():
            stdout().clear()
        else:
            stdout().print()
        _print_nodes(job_status["nodes"])
    stream.flush()


def _print_nodes(nodes: list[dict[str, Any]]) -> None:
    if nodes:
        print_table(_TITLES, [*map(_format_node, nodes)], text_titles=("Host", "State", "Bottleneck"))
    else:
        stdout().print("the job is running, but no node has started training yet")


def _format_node(node: dict[str, Any]) -> list[str]:
    if node["host"] is None:
        return [str(node["node"]), "-", node["state"], *["-"] * (len(_TITLES) - 3)]
    links = len(node["neighbors"])
    return [
        str(node["node"]),
        node["host"],
        node["state"],
        str(node["step"]),
        f"{node['steps_per_s']:.3g}" if node["steps_per_s"] else "-",
        f"{node['last_seen_s']:.0f} s",
        f"{links}/{links + len(node['lost_neighbors'])}",
        "-" if node["pass_s"] is None else f"{node['pass_s']:.3g} s",
        node["limited_by"] or "-",
    ]
