"""Errors that a user can fix, each with an exit code and one line: what was found, what is required, what to do."""

import errno
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from difflib import SequenceMatcher
from pathlib import Path

from decentral.synonyms import MISSING, SHORT_OPTIMIZERS, SYNONYMS, simplify_name

_LIBRARIES = ("decentral", "torch", "contextlib")
"""Packages whose frames lie between the user's line and a warning."""
MIN_SIMILAR = 3
"""Least length of a synonym for which a similar name is taken."""
MIN_TWO_TYPOS = 9
"""Least length of a name that is recognized with two typos."""
INTERRUPTED = 130
"""Exit code of a command that was interrupted by Ctrl-C."""


class DecentralError(Exception):
    """An error that a user can fix. The command line prints it as one line and exits with `exit_code`."""

    exit_code = 1
    echo = False
    """True if another rank reports the same error."""


class ConfigError(DecentralError):
    """Invalid input: the experiment file, an option, or a file named in one of them.

    Args:
        message: what was found, what is required, and what to do.
        at: path of keys to the invalid value in the experiment; the loader turns it into `file:line:column`.
    """

    exit_code = 2

    def __init__(self, message: str, at: tuple[str | int, ...] | None = None) -> None:
        super().__init__(message)
        self.at = at


@contextmanager
def locate_at(at: tuple[str | int, ...], kind: type[Exception] = ConfigError) -> Iterator[None]:
    """Raise errors of a kind within the context as ConfigError at a path of keys, unless they name their own."""
    try:
        yield
    except kind as error:
        if isinstance(error, ConfigError) and error.at:
            raise
        raise ConfigError(str(error), at) from error


class MissingEnvironmentError(DecentralError):
    """Something outside the experiment is missing: a package, a launcher's variables, a free port."""

    exit_code = 3


def find_memory_error(error: BaseException | None) -> MissingEnvironmentError | None:
    """Return an error for the user if a process ran out of memory, perhaps within user code; None for other errors."""
    seen: set[int] = set()  # an error that is raised again is its own cause
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        text = str(error)
        if isinstance(error, MemoryError) or any(sign in text for sign in _OUT_OF_MEMORY):
            what = f" ({text.splitlines()[0][:160]})" if text else ""
            return MissingEnvironmentError(
                f"out of memory{what}; use a smaller model or batch_size, or fewer ranks on this host, or raise "
                "the limit (ulimit -v, or that of the job)"
            )
        error = error.__cause__
    return None


_OUT_OF_MEMORY = ("can't allocate memory", "Cannot allocate memory", "out of memory", "std::bad_alloc")


def explain_error(error: Exception) -> DecentralError | None:
    """Return what a user is told of an error that ends a command, such as a full disk; None if it is a bug."""
    if isinstance(error, JobFailedError):
        return error
    if isinstance(error, DecentralError):
        return find_memory_error(error) or error
    if not isinstance(error, OSError):
        return find_memory_error(error) if isinstance(error, MemoryError | RuntimeError) else None
    if error.errno == errno.ENOENT and error.filename and not (folder := Path(error.filename).parent).exists():
        return MissingEnvironmentError(f"{folder} is gone: it was deleted or moved during the run")
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS, errno.EACCES):
        return MissingEnvironmentError(f"cannot write {error.filename or 'the output'}: {error.strerror}")
    return None


class LostNeighborError(DecentralError):
    """A neighbor failed, or did not respond within the timeout."""

    exit_code = 4


class ExcludedNodeError(LostNeighborError):
    """The other nodes have evicted this one, although it is still running."""


class LostBarrierError(LostNeighborError):
    """The nodes of a fault-tolerant run cannot measure together at this point, and continue training."""


class DivergedError(DecentralError):
    """A loss became infinite or NaN."""

    exit_code = 5

    @classmethod
    def at(cls, node: int, round: int, loss: float) -> "DivergedError":
        """Return the error for a loss that is not finite."""
        return cls(
            f"node {node} diverged in round {round}: its loss is {loss}; lower optimizer.lr, or check the data for NaN"
        )


class PreemptedError(DecentralError):
    """SIGTERM stopped the run, as when a scheduler preempts a job. The message names the checkpoint, if there is
    one."""

    exit_code = 143  # 128 + 15, a shell's code for SIGTERM


class JobFailedError(DecentralError):
    """Ranks that this process started have failed, or a signal has ended them.

    Args:
        reason: why the job ended.
        exit_code: the job's exit code.
        is_reported: whether a rank has printed the reason.
    """

    def __init__(self, reason: str, exit_code: int, is_reported: bool) -> None:
        super().__init__(reason)
        self.exit_code, self.is_reported = exit_code, is_reported


def build_error(text: str, exit_code: int) -> DecentralError:
    """Return the error that another process reported, by its exit code."""
    kinds = (ConfigError, MissingEnvironmentError, LostNeighborError, DivergedError, PreemptedError)
    error = next((kind for kind in kinds if kind.exit_code == exit_code), DecentralError)(text)
    error.exit_code = exit_code
    return error


class Notice(UserWarning):
    """Information about how an input was read: issued by `warnings.warn` and printed as a plain line, not an error."""


class MethodNotice(Notice):
    """Information about how a method differs from its paper, or changes the optimizer."""


def find_stack_level() -> int:
    """Return the `stacklevel` at which a warning of the caller names the user's line."""
    frame, level = sys._getframe(1), 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
        frame, level = frame.f_back, level + 1
    return level


def suggest_name(name: str, known: Iterable[str], *, loosely: bool = False) -> str:
    """Return `; did you mean 'ring'?` for a synonym or a typo of a known name, else the list of known names.

    Names that differ only in case, punctuation or accents are the same. A well-known name of something that this
    package lacks is said to be missing.

    Args:
        loosely: take any similar name, as for keys. Similar names of methods mean other things: `median` and `mean`.
    """
    known = sorted(known)
    own = {simplify_name(each): each for each in reversed(known)}
    meanings = dict(own)
    for meaning, synonyms in SYNONYMS.items():
        if meaning.partition(" ")[0] in known:
            meanings = {simplify_name(synonym): meaning for synonym in synonyms} | meanings
            if name.casefold() in map(str.casefold, synonyms):  # only a dash tells D-PSGD from DP-SGD
                meanings[simplify_name(name)] = meaning
    missing = _list_missing(known)
    plain = simplify_name(name)
    if plain not in meanings and plain not in missing:
        # Short synonyms are similar to many words.
        candidates = [each for each in meanings if len(each) >= MIN_SIMILAR or each in own]
        ratios = {each: SequenceMatcher(None, each, plain).ratio() for each in candidates}
        close = [each for each in candidates if (ratios[each] >= 0.6 if loosely else _is_typo(plain, each))]
        plain = max(_complete(plain, own) or close, key=lambda each: (ratios[each], each in own, each), default=plain)
    if plain in meanings:
        meant, _, option = meanings[plain].partition(" ")
        return f"; did you mean {meant!r}{option and ' '}{option}?"
    if plain in missing:
        return "; decentral does not have {}; the closest alternative is {!r}".format(*missing[plain])
    return f"; known: {', '.join(known)}" if known else ""


def _list_missing(known: Collection[str]) -> dict[str, tuple[str, str]]:
    """Return, by simplified name, each missing thing of the kind of the known names, and the nearest of these."""
    short_names = {path: name for name, path in SHORT_OPTIMIZERS.items()}
    return {
        simplify_name(name): (name, spelling)
        for nearest, names in MISSING.items()
        for spelling in (nearest, short_names.get(nearest), nearest.rpartition(".")[2])
        if spelling is not None and spelling in known
        for name in names
    }


def _is_typo(typed: str, name: str) -> bool:
    """Return whether one letter is wrong, extra, left out or swapped with the next; or two, in a long name."""
    return _is_within_edits(typed, name, 2 if min(len(typed), len(name)) >= MIN_TWO_TYPOS else 1)


def _is_within_edits(first: str, second: str, edits: int) -> bool:
    while first and first[:1] == second[:1]:
        first, second = first[1:], second[1:]
    if first == second or not edits:
        return first == second
    rests = [(first[1:], second[1:]), (first[1:], second), (first, second[1:])]
    if first[:2] == second[:2][::-1]:
        rests.append((first[2:], second[2:]))
    return any(_is_within_edits(*rest, edits - 1) for rest in rests)


def _complete(beginning: str, names: Iterable[str]) -> list[str]:
    """Return the name that begins so, if there is only one."""
    completions = [name for name in names if len(beginning) > MIN_SIMILAR and name.startswith(beginning)]
    return completions if len(completions) == 1 else []
