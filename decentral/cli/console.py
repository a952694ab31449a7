"""What a command prints for programs: one JSON document on stdout, and an error with its exit code."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from typing import Any, TextIO

from decentral.config.notices import print_stderr
from decentral.config.refusals import RefusedMethodsError
from decentral.errors import DecentralError, JobFailedError, PreemptedError
from decentral.runtime.launch.launchers.detection import STARTED_BY, is_first_rank
from decentral.runtime.launch.launchers.repeated_errors import print_once_per_host


class JsonOutput:
    """The stdout reserved for one JSON document; whatever else is printed, also by the user's code, goes to stderr."""

    stream: TextIO | None = None

    @classmethod
    @contextmanager
    def reserve_stdout(cls) -> Iterator[None]:
        """Redirect stdout to stderr within the context, except for `print_json`."""
        cls.stream = sys.stdout
        try:
            with redirect_stdout(sys.stderr):
                yield
        finally:
            cls.stream = None


def print_json(document: Any) -> None:
    """Print the one JSON document of a `--json` run."""
    stream = JsonOutput.stream or sys.stdout
    stream.write(json.dumps(document, indent=2, allow_nan=False) + "\n")


def report_error(error: DecentralError) -> int:
    """Print an error, with `--json` also as a document, and return its exit code."""
    if STARTED_BY in os.environ:
        from decentral.runtime.launch.launchers.torchrun import write_error_file

        write_error_file(str(error))
    if not is_reported_elsewhere(error):
        print_once_per_host(str(error), lambda: print_stderr(str(error)))
    if "--json" in sys.argv and is_first_rank() and STARTED_BY not in os.environ:
        document: dict[str, object] = {"error": str(error), "exit_code": error.exit_code}
        if isinstance(error, RefusedMethodsError):
            document["refusals"] = [refusal.to_document() for refusal in error.refusals]
        print_json(document)
    return error.exit_code


def is_reported_elsewhere(error: DecentralError) -> bool:
    """Whether another process prints the error: of a preemption the launcher or node 0, else the rank that failed."""
    if isinstance(error, JobFailedError):
        return error.is_reported
    started = STARTED_BY in os.environ
    return started or error.echo if isinstance(error, PreemptedError) else started and error.echo
