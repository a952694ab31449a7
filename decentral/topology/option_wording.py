"""Options in warnings, worded as the user sets them.

Warnings about graphs write an option as an experiment file has it, between backticks: `weights: given`.
"""

import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import RLock

from decentral.errors import find_stack_level

OPTION = re.compile(r"`(\w+): ([\w-]+)`")
_FILTERS_LOCK = RLock()  # catch_warnings changes the whole process: overlapping in two threads, it would lose warnings


@contextmanager
def rewrite_options_in_warnings(write: Callable[[str, str], str]) -> Iterator[None]:
    """Defer the warnings that are issued within the block, and issue them at its end with options rewritten.

    Args:
        write: returns the text for an option's key and value.
    """
    with _FILTERS_LOCK, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
    for warning in caught:
        text = OPTION.sub(lambda found: write(found[1], found[2]), str(warning.message))
        warnings.warn(text, warning.category, stacklevel=find_stack_level())
