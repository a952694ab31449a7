"""Shows a callback all text that is written to a stream, such as the standard output.

The public way is to assign another object to `sys.stdout`. That misses whoever holds the stream already, as the
handlers of `logging` do. So the stream stays the same object, and its method `write` is replaced.

Needed by: tests/experiment/script_comparison/test_comparing.py
Upstream: No report is known. It needs a hook for the writes to a text stream.
"""

from collections.abc import Callable
from typing import TextIO

from decentral.errors import MissingEnvironmentError


def observe_writes(stream: TextIO, on_text: Callable[[str], None]) -> None:
    """Call `on_text` with each piece of text before it is written to a stream, from now on.

    Raises:
        MissingEnvironmentError: the stream's `write` cannot be replaced.
    """
    write = stream.write

    def observe_and_write(text: str) -> int:
        if isinstance(text, str):  # click tries bytes, and expects the stream's own error
            on_text(text)
        return write(text)

    try:
        stream.write = observe_and_write  # type: ignore[method-assign]
    except AttributeError as error:
        raise MissingEnvironmentError(
            f"found an output stream of class {type(stream).__name__}, whose text cannot be observed; let the script "
            "report its values by decentral.log_metrics"
        ) from error
