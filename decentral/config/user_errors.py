"""Description of errors in the user's code on one line: the user's own line, what failed, and what to do."""

import traceback
from difflib import get_close_matches
from pathlib import Path
from sysconfig import get_path

from decentral.config.missing_packages import describe_missing_package

PACKAGE = Path(__file__).parents[1]
PYTHON = get_path("stdlib")

ADVICE = {
    "'await' outside async function": "write `async def`",
    "coroutine": "write `await` before the call",
    "cannot inherit non-frozen dataclass from a frozen one": "write @dataclass(frozen=True, kw_only=True)",
    "cannot inherit frozen dataclass from a non-frozen one": "only an Algorithm is frozen: a State has @dataclass",
    "cannot assign to field": "options are immutable: keep changing values in a field of the State",
    "'State' object has no attribute": "to keep more, let `init` return a State of your own with this field",
}
"""What to do, by a part of Python's message, if that does not say it."""


def describe_error(error: BaseException) -> str:
    """Describe an error with the innermost line of the user's own code, as in `ring.py:12: ValueError: odd degree`.

    Without such a line, it has that of the installed package that raised the error.
    """
    if isinstance(error, SyntaxError):
        return f"{Path(error.filename or '?').name}:{error.lineno}: SyntaxError: {_add_advice(error.msg)}"
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not _is_decentral(frame.filename)]
    own = [frame for frame in frames if _is_own_file(frame.filename)]
    place = (own or frames)[-1] if frames else None
    where = f"{Path(place.filename).name}:{place.lineno}: " if place else ""
    if isinstance(error, ModuleNotFoundError) and (advice := describe_missing_package(error.name or "")):
        return f"{where}{advice}"
    text = " ".join(str(error).split())[:300]
    if isinstance(error, FileNotFoundError):
        text = _describe_missing_file(error, text, Path(own[-1].filename) if own else None)
    elif isinstance(error, NameError | AttributeError):
        text = _suggest_member(error, text)
    return f"{where}{type(error).__name__}: {_add_advice(text)}"


def is_installed(source: str) -> bool:
    """Return whether a file is Python's or an installed package's, which may also be below the user's folder."""
    return source.startswith(PYTHON) or "-packages/" in source


def _is_decentral(name: str) -> bool:
    path = Path(name)
    return path.is_relative_to(PACKAGE) and not path.is_relative_to(PACKAGE / "_shipped")  # graphs and examples


def _is_own_file(name: str) -> bool:
    """Return whether a traceback's file is the user's: neither of Python, nor installed, nor generated."""
    if name.startswith("<"):
        return name.startswith(("<stdin>", "<ipython-input"))
    return not is_installed(name)


def _add_advice(text: str) -> str:
    advice = next((advice for part, advice in ADVICE.items() if part in text), None)
    return text if advice is None or "did you mean" in text else f"{text}; {advice}"


def _suggest_member(error: NameError | AttributeError, text: str) -> str:
    """Add the most similar name that exists to the message of an unknown one."""
    if not error.name:
        return text
    if isinstance(error, AttributeError):
        known = [name for name in dir(error.obj) if not name.startswith("_")]
    else:
        known = _list_variables(error)
    close = get_close_matches(error.name, known, n=1, cutoff=0.6)
    return f"{text}; did you mean {close[0]!r}?" if close else text


def _list_variables(error: NameError) -> list[str]:
    """List the names that are known in the frame that raised an error."""
    last = error.__traceback__
    while last is not None and last.tb_next is not None:
        last = last.tb_next
    return [] if last is None else [*last.tb_frame.f_locals, *last.tb_frame.f_globals]


def _describe_missing_file(error: FileNotFoundError, text: str, own: Path | None) -> str:
    """Describe a missing file with the folder in which a relative path was searched for, which is the current one."""
    if not isinstance(error.filename, str):
        return f"{text} (in {Path.cwd()})"
    if Path(error.filename).is_absolute():
        return f"no file {error.filename}"
    found = f"no file {error.filename!r} in {Path.cwd()}"
    if own is not None and (own.parent / error.filename).exists():
        return f"{found}, but beside {own.name}: open Path(__file__).parent / {error.filename!r}"
    return found
