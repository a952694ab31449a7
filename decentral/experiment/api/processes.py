"""Runs `train` or `speedup` in a child process, on behalf of a script or notebook.

torch's launcher needs the main thread, and changes signal handlers, logging and the environment. A child process keeps
all that away from the caller. The child is `python -m decentral.experiment.api.processes REQUEST_FILE`; if the job
fails, it leaves the error's message in a file beside the request.
"""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

from pydantic import BaseModel

from decentral.config.notices import print_warnings
from decentral.errors import INTERRUPTED, ConfigError, build_error, explain_error
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.process_settings import end_with_parent, interrupt_sessions


class JobRequest(BaseModel):
    """The arguments of `train_experiment` or `measure_speedup`."""

    verb: Literal["train", "speedup"]
    file: Path
    overrides: list[str]
    folder: Path
    resumes: bool = False
    tune: bool = False


def run_in_child(request: JobRequest) -> None:
    """Run a job to its end, and print its progress on this process's stderr.

    Raises:
        DecentralError: the job failed; the job's exit code decides the subclass.
    """
    if detect_launcher() is not None:
        raise ConfigError(
            f"a launcher started this process; launch the command `decentral {request.verb}` instead of calling it "
            "from Python"
        )
    with TemporaryDirectory(prefix="decentral-") as folder:
        request_file = Path(folder) / "request.json"
        request_file.write_text(request.model_dump_json(), encoding="utf-8")
        with subprocess.Popen(
            [sys.executable, "-m", "decentral.experiment.api.processes", str(request_file)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={"TORCH_CPP_LOG_LEVEL": "ERROR", **os.environ},
            start_new_session=True,
        ) as process:
            try:
                assert process.stdout is not None
                for line in process.stdout:
                    sys.stderr.write(line)
                code = process.wait()
            except BaseException:
                interrupt_sessions([process])
                raise
        error_file = _locate_error(request_file)
        if error_file.exists():
            raise build_error(error_file.read_text(encoding="utf-8"), code)
        if code:
            raise build_error(f"the job ended with exit code {code}; its messages are above", code)


def _locate_error(request_file: Path) -> Path:
    """Return the path at which the child leaves the message of its error."""
    return request_file.with_name("error.txt")


def _run_job(request: JobRequest) -> None:
    from decentral.experiment.launching.speedup import measure_speedup
    from decentral.experiment.launching.train import train_experiment

    if request.verb == "speedup":
        measure_speedup(
            request.file, request.overrides, out=request.folder, tune=request.tune, continues=request.resumes
        )
    elif request.resumes:
        train_experiment(request.file, request.overrides, resume=request.folder)
    else:
        train_experiment(request.file, request.overrides, out=request.folder)


def _serve(request_file: Path) -> int:
    """Run the requested job in the child process, and return the exit code.

    An error that `explain_error` knows is written to a file for the parent. Any other ends the child with a traceback.
    """
    end_with_parent()
    print_warnings()
    try:
        _run_job(JobRequest.model_validate_json(request_file.read_bytes()))
    except KeyboardInterrupt:
        return INTERRUPTED
    except Exception as error:
        explained = explain_error(error)
        if explained is None:
            raise
        _locate_error(request_file).write_text(str(explained), encoding="utf-8")
        return explained.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(_serve(Path(sys.argv[1])))
