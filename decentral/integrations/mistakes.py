"""Ends a script that does not catch one of decentral's errors with one line and the error's exit code.

A traceback would show only decentral's own frames. The line names the script's line instead.
"""

import inspect
import os
import sys
import sysconfig
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, wraps
from io import StringIO
from pathlib import Path
from types import TracebackType
from typing import NoReturn, ParamSpec, TypeVar

from decentral.config.python_wording import reword_for_python
from decentral.errors import ConfigError, DecentralError
from decentral.runtime.launch.launchers.detection import RETURNS, SUPERVISED_SCRIPT
from decentral.runtime.launch.launchers.repeated_errors import print_once_per_host

P = ParamSpec("P")
T = TypeVar("T")
ExceptHook = Callable[[type[BaseException], BaseException, TracebackType | None], object]
_FORMS: dict[object, str] = {inspect.Parameter.KEYWORD_ONLY: "{}=...", inspect.Parameter.VAR_KEYWORD: "**{}"}


def entry_point(advice: str = "") -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Decorate a function with which a script may begin, so that its errors get one line.

    Args:
        advice: added if the call does not fit the function's signature, which is then a ConfigError.
    """

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def call(*positional: P.args, **named: P.kwargs) -> T:
            try:
                _check_call(function, positional, named, advice)
                return function(*positional, **named)
            finally:
                install_hook()  # afterwards, to come before the hook of a process group that the call has made

        return call

    return decorate


def _check_call(function: Callable[..., object], positional: tuple[object, ...], named: object, advice: str) -> None:
    signature = inspect.signature(function)
    try:
        signature.bind(*positional, **named)  # type: ignore[arg-type]
    except TypeError as error:
        name = function.__qualname__.removesuffix(".__init__")
        parameters = [parameter for parameter in signature.parameters.values() if parameter.name != "self"]
        usage = ", ".join(_FORMS.get(parameter.kind, "{}").format(parameter.name) for parameter in parameters)
        raise ConfigError(f"{name}(): {error}; required: {name}({usage}){advice and '; '}{advice}") from None


@dataclass(frozen=True)
class _Hook:
    """A `sys.excepthook` that passes all but decentral's errors on to the previous one."""

    previous: ExceptHook

    def __call__(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if isinstance(error, DecentralError):
            print_error(error)
            exit_with(error.exit_code)
        self.previous(kind, error, trace)


def install_hook() -> None:
    """Let decentral's errors end the script with one line, unless a hook of ours does that, or a prompt would end."""
    owner = type(getattr(sys.excepthook, "__self__", sys.excepthook))
    if not owner.__module__.startswith("decentral.") and not is_interactive():
        sys.excepthook = _Hook(sys.excepthook)


def is_interactive() -> bool:
    """Return whether Python shows a prompt after an error."""
    return hasattr(sys, "ps1") or bool(sys.flags.inspect)


def describe_error(error: DecentralError) -> str:
    """Return an error's message for a script; that of a ConfigError ends with the script's line."""
    message = reword_for_python(str(error))
    libraries = [str(Path(__file__).parents[1]), *map(sysconfig.get_path, ("stdlib", "purelib", "platlib"))]
    for frame in reversed(traceback.extract_tb(error.__traceback__) if isinstance(error, ConfigError) else []):
        file = Path(frame.filename)
        if file.is_file() and not any(file.is_relative_to(folder) for folder in libraries):
            return f"{message} ({file.name}, line {frame.lineno})"
    return message


def print_error(error: DecentralError) -> None:
    """Print an error's line, unless another rank of this host has, and leave it for the launcher."""
    line = describe_error(error)
    # A supervisor prints the error of its own child, which leads a session, unless it goes on without that rank.
    is_passed_on = SUPERVISED_SCRIPT in os.environ and RETURNS not in os.environ and os.getsid(0) == os.getpid()
    if not is_passed_on:
        print_once_per_host(line, partial(print_line, line))
    if "TORCHELASTIC_ERROR_FILE" in os.environ:
        from decentral.runtime.launch.launchers.torchrun import write_error_file  # which imports torch's launcher

        write_error_file(line, of_user_code=SUPERVISED_SCRIPT not in os.environ)


def print_line(line: str) -> None:
    """Print one line of decentral from within `sys.excepthook`."""
    print_text(f"decentral: {line}\n")


def print_text(text: str) -> None:
    """Print on stderr from within `sys.excepthook`."""
    # torch's hook collects the text of earlier hooks in a `StringIO`, and drops it if they exit.
    stream = sys.__stderr__ if isinstance(sys.stderr, StringIO) else sys.stderr
    if stream is not None:
        stream.write(text)
        stream.flush()


def exit_with(code: int) -> NoReturn:
    """End the script from within `sys.excepthook`. Python's own exit code would be 1 for all errors."""
    if "mpi4py.MPI" in sys.modules:  # which would wait at the exit for ranks that wait for this one
        from mpi4py.run import set_abort_status

        set_abort_status(code)
    raise SystemExit(code)
