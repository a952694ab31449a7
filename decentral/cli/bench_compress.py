"""`decentral bench compress`: compare the time of each compressor with that of a copy."""

import re
from typing import Annotated, Any

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson
from decentral.config.notices import print_stderr
from decentral.config.units import COUNTS, parse_option
from decentral.errors import ConfigError, suggest_name
from decentral.experiment.report.console import print_table, stdout

_MAX_PARAMETERS = 2**32 - 1


def compress(
    parameters: Annotated[
        str, typer.Option("--parameters", metavar="D", help="Number of elements, such as 500k or 10M.")
    ] = "10M",
    repetitions: Annotated[
        int, typer.Option("--repetitions", min=1, metavar="N", help="Repetitions per compressor.")
    ] = 15,
    dtype: Annotated[str, typer.Option("--dtype", metavar="float32|float64", help="Data type.")] = "float32",
    only: Annotated[
        list[str] | None, typer.Option("--only", metavar="NAME", help="Time only this row of the table; default: all.")
    ] = None,
    device: Annotated[
        str, typer.Option("--device", metavar="auto|cpu|cuda", help="Device of the vector; auto: a GPU if available.")
    ] = "auto",
    json: AsJson = False,
) -> None:
    """Time every compressor's encoding with error feedback, and its decoding, on one core or GPU."""
    size = round(parse_option("--parameters", parameters, COUNTS, 1, _MAX_PARAMETERS))
    if dtype not in ("float32", "float64"):
        raise ConfigError(f"--dtype: found {dtype!r}; required: float32 or float64")
    if not re.fullmatch(r"auto|cpu|cuda(:\d+)?", device):
        raise ConfigError(f"--device: found {device!r}; required: auto, cpu, cuda or cuda:N")
    import torch

    from decentral.experiment.benchmarks.compression import SUBJECTS, bench_compress
    from decentral.runtime.transport.gpu.devices import resolve_device

    torch_device = resolve_device(device)
    for name in only or ():
        if name not in SUBJECTS:
            raise ConfigError(f"--only: unknown name {name!r}{suggest_name(name, SUBJECTS)}")
    print_stderr("each compressor runs once before it is timed; its very first run compiles it")
    document = bench_compress(size, repetitions, getattr(torch, dtype), only or (), torch_device)
    if json:
        print_json(document)
    else:
        _print(document)


def _print(document: dict[str, Any]) -> None:
    copy = document["copy"]
    out = stdout()
    out.print(
        f"{document['parameters']} elements of {document['dtype']} on {document['device']} ({document['machine']}), "
        f"{document['repetitions']} interleaved repetitions; {document['clock']}, medians"
    )
    out.print(
        f"a copy takes {copy['median_ms']:.2f} ms ({copy['min_ms']:.2f} to {copy['max_ms']:.2f}), {copy['gb_s']:.1f} "
        "GB/s; encode includes error feedback, add includes validation; GB/s refers to the uncompressed vector"
    )
    speed = ("GB/s", "copies")
    rows = []
    for row in document["subjects"]:
        encode = row["encode"]
        add = row["add"]
        spread = f"{encode['min_ms']:.1f}, {encode['max_ms']:.1f}"
        first, *rest = _cells(encode)
        rows.append((row["name"], f"{row['bytes']}", f"{row['ratio']:.1f}", first, spread, *rest, *_cells(add)))
    print_table(("compressor", "bytes", "ratio", "encode, ms", "min, max", *speed, "add, ms", *speed), rows)


def _cells(timed: dict[str, float]) -> tuple[str, str, str]:
    return f"{timed['median_ms']:.2f}", f"{timed['gb_s']:.1f}", f"{timed['over_copy']:.2f}x"
