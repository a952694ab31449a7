"""Tells whether a worker of `multiprocessing` is importing the main script, as the workers of a DataLoader may.

`parent_process()` is still None during that import, and only a private flag is set. If Python drops the flag, a script
without a guard for `__main__` fails with Python's own error in place of ours.

Needed by: tests/patches/test_spawned_process.py
Upstream: https://github.com/python/cpython/issues/111627, on `parent_process()` during that import.
"""

from multiprocessing import current_process


def is_worker_importing_script() -> bool:
    """Return whether this process was started by `spawn` or `forkserver`, and now imports its parent's script."""
    return bool(getattr(current_process(), "_inheriting", False))
