"""Lets a test that runs as root open sockets as another user."""

import codecs
import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
_OTHER_USER = 12345


@contextmanager
def as_another_user() -> Iterator[None]:
    """Change the effective user of this process, to whom its new sockets belong. Modules must be imported before."""
    for encoding in ("ascii", "idna"):  # Python imports them at their first use
        codecs.lookup(encoding)
    os.seteuid(_OTHER_USER)
    try:
        yield
    finally:
        os.seteuid(0)
