"""`decentral export RUN`: write one model of a run to a file."""

from pathlib import Path
from typing import Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.imports import import_without_collection
from decentral.cli.options import AsJson, Force, From
from decentral.config.output_files import refuse_existing
from decentral.errors import ConfigError
from decentral.experiment.report.console import stdout

HELP = """Export a model from a finished run, or from a run's latest checkpoint, as a safetensors file.

Load it with `model.load_state_dict(safetensors.torch.load_file("model.safetensors"))`. For a model trained on a table,
`decentral.load_encoding` reads the column encoding from the same file.

A pretrained model becomes a folder for `from_pretrained` (by default `model`), with its tokenizer and merged LoRA
adapters, unless the output's name ends in `.safetensors`.
"""


def export(
    run: Annotated[Path, typer.Argument(help="Run folder.", metavar="RUN", show_default=False)],
    model: Annotated[
        str,
        typer.Option(
            metavar="average|node=N|best", help="Which model: the average, that of node N, or that of the best node."
        ),
    ] = "average",
    output: Annotated[
        Path | None,
        typer.Option(
            "-o", "--output", metavar="FILE", help="File or folder to write.", show_default="model.safetensors"
        ),
    ] = None,
    force: Force = False,
    from_: From = None,
    json: AsJson = False,
    weight_matching: Annotated[
        bool,
        typer.Option(
            "--weight-matching",
            help="Align the nodes' hidden units before averaging; loads the run's code and data.",
        ),
    ] = False,
) -> None:
    with import_without_collection():
        from decentral.experiment.exporting.export import warn_if_not_private, write_model
        from decentral.experiment.exporting.matched_export import load_model
        from decentral.experiment.exporting.pretrained_export import read_pretrained_run, write_folder
        from decentral.experiment.results.recorded_encoding import describe_encoding

    pretrained = read_pretrained_run(run)
    output = output or Path("model.safetensors" if pretrained is None else "model")
    is_file = pretrained is None or output.suffix == ".safetensors"
    if is_file and output.is_dir():
        raise ConfigError(f"{output} is a folder; name a file in it, such as -o {output / 'model.safetensors'}")
    if is_file and not output.parent.is_dir():
        raise ConfigError(f"no folder {output.parent} for {output.name}; create it first")
    if not output.is_dir() or any(output.iterdir()):
        refuse_existing(output, force)
    tensors, metadata = load_model(run, from_, model, weight_matching=weight_matching)
    encoding = describe_encoding(run)
    warn_if_not_private(run)
    if pretrained is None or is_file:
        write_model(output, tensors, {**metadata, **encoding})
    else:
        write_folder(pretrained, tensors, output)
    document = {"file": str(output), **metadata, "numbers": sum(tensor.numel() for tensor in tensors.values())}
    if json:
        print_json(document)
    else:
        which = f"node {metadata['node']}" if "node" in metadata else f"the average of {metadata['nodes']} nodes"
        if "moved_units" in metadata:
            which += f"; weight matching moved {float(metadata['moved_units']):.1%} of the units"
        which += "; with its column encoding" if encoding else ""
        stdout().print(f"{output}: {metadata['experiment']} after round {metadata['round']}, {which}")
