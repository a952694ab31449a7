"""Arguments and options shared by several commands."""

import json
import os
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from decentral.config.shipped import list_shipped_experiments
from decentral.errors import ConfigError, Notice
from decentral.runtime.launch.launchers.detection import STARTED_BY


def _note_file(file: Path) -> Path:
    """Print notices about the file that an argument names, unless another process has."""
    if STARTED_BY not in os.environ:
        _note_encoding(file)
        _note_namesake(file)
    return file


def _note_encoding(file: Path) -> None:
    """Print a notice if a text in an experiment file depends on a guess of its encoding."""
    from decentral.config.document import describe_guessed_text

    if (note := describe_guessed_text(file)) is not None:
        warnings.warn(note, Notice, 2)


def _note_namesake(file: Path) -> None:
    """Print a notice if a name means a shipped experiment, while the current folder has another `NAME.yaml`."""
    own = Path(f"{file}.yaml")
    shipped = list_shipped_experiments().get(str(file))
    if shipped is None or file.is_file() or not own.is_file():
        return
    if own.read_bytes() != shipped.read_bytes():
        warnings.warn(f"{file}: the shipped experiment is used, not {own}; to use your file, write {own}", Notice, 2)


File = Annotated[
    Path,
    typer.Argument(
        help="Experiment file (YAML), or a name from `decentral list`.",
        metavar="FILE",
        show_default=False,
        callback=_note_file,
    ),
]
Overrides = Annotated[
    list[str] | None,
    typer.Option("-s", "--set", metavar="KEY=VALUE", help="Override one key, such as -s optimizer.lr=0.05."),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON document and nothing else on stdout.")]
Out = Annotated[Path | None, typer.Option("--out", metavar="DIR", help="Run folder; default: runs/NAME-TIME.")]
Nproc = Annotated[
    int | None, typer.Option("--nproc", min=1, metavar="N", help="Processes to start on this machine: one per node.")
]
Trace = Annotated[
    bool, typer.Option("--trace", help="Record a timeline of each rank in RUN/trace; `decentral trace` merges them.")
]
TraceRounds = Annotated[
    int | None,
    typer.Option(
        "--trace-rounds", min=1, metavar="N", help="Number of final rounds to keep in the trace; default: 200."
    ),
]
Netlab = Annotated[
    int | None,
    typer.Option(
        "--netlab",
        min=2,
        metavar="HOSTS",
        help="Run in a network lab with this many virtual hosts, one per node; needs root.",
    ),
]
Emulate = Annotated[
    str | None,
    typer.Option(
        "--emulate",
        metavar="NETWORK",
        help="Emulate a network, without root: a preset (home-lines, two-sites, cloud-regions), a bandwidth, a CSV "
        "file of bandwidths, or '{rates: 100mbit, latencies: 10ms}'. To use only a graph's edges as links, give "
        "`graph` or a file such as net.gml.",
    ),
]
Rate = Annotated[
    str | None,
    typer.Option(
        "--rate",
        metavar="BANDWIDTH",
        help="Uplink bandwidth of each lab host, in each direction, such as 100mbit; or a matrix or CSV file.",
    ),
]
Latency = Annotated[
    str | None,
    typer.Option(
        "--latency", metavar="TIME", help="One-way latency in the lab, such as 10ms; or a matrix or CSV file."
    ),
]
Jitter = Annotated[
    str | None, typer.Option("--jitter", metavar="TIME", help="Random variation of the lab's latency, plus or minus.")
]
Loss = Annotated[str | None, typer.Option("--loss", metavar="FRACTION", help="Packet loss in the lab, such as 0.1%.")]
LinkLatency = Annotated[
    str | None, typer.Option("--latency", metavar="TIME", help="One-way latency of the links, such as 1ms.")
]
Stragglers = Annotated[
    list[str] | None,
    typer.Option(
        "--straggler",
        metavar="node=I,slowdown=F",
        help="Slow down node I by a factor F. Instead of slowdown, cpu=FRACTION limits it to a fraction of a core, and "
        "stall=S,every=S pauses it at random times. Replaces the stragglers in FILE.",
    ),
]
Simulated = Annotated[
    bool, typer.Option("--simulated", help="Simulate the nodes in one process: no DDP, and no wall-clock times.")
]
Vary = Annotated[
    list[str] | None,
    typer.Option("--vary", metavar="KEY=A,B,...", help="Sweep a key over these values, such as --vary nodes=1,2,4."),
]
Plot = Annotated[
    list[str] | None,
    typer.Option(
        "--plot",
        metavar="RESULT",
        help="Also plot this: a curve against rounds, bytes and time, such as loss or test_loss; "
        "or in a sweep a result against each key, such as bytes_to_target.",
    ),
]
Tune = Annotated[bool, typer.Option("--tune", help="First tune each method's settings, as `tune:` in FILE specifies.")]
Resume = Annotated[
    Path | None,
    typer.Option(
        "--resume", metavar="RUN", help="Resume the run in this folder from its latest checkpoint.", show_default=False
    ),
]
Continue = Annotated[
    bool,
    typer.Option("--continue", help="If --out already holds a run, resume it from its latest checkpoint, if any."),
]
From = Annotated[
    str | None,
    typer.Option(
        "--from",
        metavar="round-N",
        help="Checkpoint of RUN to use instead of the latest; resuming moves later ones to RUN.attempt-N.",
    ),
]
Force = Annotated[bool, typer.Option("--force", help="Overwrite existing files.")]
Picture = Annotated[
    Path | None, typer.Option("-o", "--output", metavar="FILE", help="Image file to write: .svg, .png or .pdf.")
]
GraphName = Annotated[str, typer.Argument(help="Name from `topology list`, or a file.", show_default=False)]
GraphOptions = Annotated[
    list[str] | None,
    typer.Option(
        "-s", "--set", metavar="KEY=VALUE", help="Set an option of the graph, its `weights` or its `schedule`."
    ),
]
Kernel = Annotated[
    str,
    typer.Option(
        "--kernel",
        help="Kind of random walk: simple, weighted, metropolis, non-backtracking, srrw or hdt.",
        metavar="KERNEL",
    ),
]


def add_override(overrides: Sequence[str], key: str, value: str, option: str) -> list[str]:
    """Return the overrides of `-s` and one more, by an option that sets the same key of the experiment.

    Raises:
        ConfigError: `-s` sets the key too.
    """
    for override in overrides:
        if override.partition("=")[0].partition(".")[0].strip() == key:
            raise ConfigError(f"found {option} and -s {override}, which both set {key}; omit one of them")
    return [*overrides, f"{key}={value}"]


def add_swept_keys(overrides: Sequence[str], varied: Sequence[str] | None) -> list[str]:
    """Return the overrides of `-s` and those of `--vary`, whose values may stand in brackets.

    Raises:
        ConfigError: an option has no `=`.
    """
    swept = []
    for option in varied or ():
        key, equals, values = (part.strip() for part in option.partition("="))
        if not (key and equals):
            raise ConfigError(f"found --vary {option}; required: a key and its values, such as --vary nodes=1,2,4")
        is_list = values.startswith("[") and values.count("[") == 1 and values.endswith("]")
        swept.append(f"sweep.{key}={values if is_list or values.startswith('[[') else f'[{values}]'}")
    return [*overrides, *swept]


def add_emulation(overrides: Sequence[str], network: str | None) -> list[str]:
    """Return the overrides of `-s` and that of `--emulate`, whose file is found from the current folder."""
    return [*overrides, *([] if network is None else [f"transport.emulate={locate_network(network)}"])]


def locate_network(network: str) -> str:
    """Return the value of `--emulate` as YAML, with the full path of a file."""
    return json.dumps(os.path.abspath(network)) if os.path.isfile(network) else network
