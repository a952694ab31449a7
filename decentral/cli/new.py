"""`decentral new FOLDER`: write files to begin an experiment with."""

import shlex
from pathlib import Path
from typing import Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson
from decentral.config.shipped import find_shipped_folder
from decentral.errors import ConfigError
from decentral.experiment.report.console import stdout

COMMANDS = (
    "decentral check experiment.yaml",
    "decentral simulate experiment.yaml",
    "decentral train experiment.yaml",
    "torchrun --master-port 29500 --nproc-per-node 4 my_loop.py",
)


def new(
    folder: Annotated[
        Path, typer.Argument(help="Folder to write to, new or empty.", metavar="FOLDER", show_default=False)
    ],
    json: AsJson = False,
) -> None:
    """Create a starter project: an experiment, a graph, a method and a training loop, all ready to run."""
    templates = sorted(path for path in (find_shipped_folder("launch") / "examples").iterdir() if path.is_file())
    try:
        if folder.is_dir() and any(folder.iterdir()):
            raise ConfigError(f"{folder} is not empty; name a new folder")
        folder.mkdir(parents=True, exist_ok=True)
        for template in templates:
            with (folder / template.name).open("xb") as file:
                file.write(template.read_bytes())
    except OSError as error:
        raise ConfigError(f"{folder}: cannot be written ({error.strerror}); name another folder") from error
    commands = [f"cd {shlex.quote(str(folder))}", *COMMANDS]
    if json:
        print_json({"files": [str(folder / template.name) for template in templates], "next": commands})
        return
    stdout().print(f"wrote {', '.join(template.name for template in templates)} in {folder}; next:")
    for command in commands:
        stdout().print(f"  {command}")
