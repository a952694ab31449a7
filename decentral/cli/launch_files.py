"""The files of `decentral launch`: the paths that they name, and how they are written and printed."""

import os
from datetime import UTC, datetime
from pathlib import Path
from shlex import quote

from decentral.cli.console import print_json
from decentral.config import Experiment
from decentral.config.notices import print_stderr
from decentral.config.output_files import refuse_existing
from decentral.errors import ConfigError
from decentral.experiment.report.console import stdout
from decentral.runtime.atomic_write import write_atomically
from decentral.runtime.launch.scripts.job_script import Job, RenderedJob
from decentral.runtime.transport.secret import draw_secret


def make_relative(folder: Path, file: Path) -> str:
    """Return the path of a file relative to a folder, in a form that commands do not mistake for an option."""
    if file.is_absolute():
        return str(file)
    path = os.path.relpath(file, folder)
    return f"./{path}" if path.startswith("-") else path


def choose_run_folder(experiment: Experiment, out: Path | None, folder: Path | None) -> str:
    """Return the job's run folder: a new name, or else `out`, relative to the script's `folder` if one is given."""
    if out is None:
        return f"runs/{experiment.name}-{datetime.now(UTC):%Y%m%d-%H%M%S}"
    return str(out) if folder is None else make_relative(folder, out)


def write_files(rendered: RenderedJob, folder: Path, force: bool) -> None:
    """Write the job's files into a folder; raise ConfigError if one exists, unless `force` is set."""
    for name in rendered.files:
        refuse_existing(folder / name, force)
    if not folder.is_dir():
        raise ConfigError(f"{folder} is not a folder; create it first")
    for name, text in rendered.files.items():
        write_atomically(folder / name, text.encode())


def make_secret(path: Path, launcher: str, job: Job) -> None:
    """Write a secret for the job unless the file exists, and tell the user how the hosts get it."""
    from decentral.runtime.launch.rendezvous.job_secret import write_secret  # which loads torch

    if not path.exists():  # hosts may have copies of it
        write_secret(path, draw_secret())
    advice = "each host needs it beside the script"
    if launcher == "kubernetes":
        advice = f"first run `kubectl create secret generic {job.label} --from-file=secret={quote(str(path))}`"
    print_stderr(f"{path} contains the job's secret, so do not publish it; {advice}")


def print_job(rendered: RenderedJob, job: Job, folder: Path, dry_run: bool, json: bool) -> None:
    """Print the command that submits the job, or in a dry run the job's files."""
    submit = rendered.submit if folder == Path() else f"cd {quote(str(folder))} && {rendered.submit}"
    if json:
        print_json({"files": rendered.files, "submit": submit, "hosts": job.hosts, "written": not dry_run})
        return
    out = stdout()
    for name, text in rendered.files.items() if dry_run else ():
        if len(rendered.files) > 1:
            out.print(f"# {name}")
        out.print(text, end="", soft_wrap=True)
    if not dry_run:
        out.print(f"wrote {', '.join(str(folder / name) for name in rendered.files)}; start it with:")
        out.print(f"  {submit}", soft_wrap=True)
