"""Ends the process if a thread fails that the job cannot do without, and that has nobody to pass its error to.

Other ranks notice an ended process at once. For a dead thread they would wait until their timeouts. A thread that
serves a link or a future needs none of this: it fails the link, or sets the error on the future.
"""

import os
import sys
import traceback
from collections.abc import Callable
from threading import current_thread, main_thread

from decentral.errors import explain_error
from decentral.runtime.health.own_trouble import summarize_error


def make_vital(work: Callable[..., None]) -> Callable[..., None]:
    """Return the target for a thread that does `work`, and that ends the process if `work` raises an error."""

    def run(*arguments: object) -> None:
        try:
            work(*arguments)
        except Exception as error:
            if not main_thread().is_alive():  # the program has ended, and its exit code must stand
                raise
            _end_process(error)

    return run


def _end_process(error: Exception) -> None:
    explained = explain_error(error)
    try:
        if explained is None:
            traceback.print_exception(error)
        cause = explained or summarize_error(error)
        sys.stderr.write(f"decentral: this process ends, since its thread {current_thread().name!r} failed: {cause}\n")
        sys.stderr.flush()
        sys.stdout.flush()
    finally:
        os._exit(1 if explained is None else explained.exit_code)
