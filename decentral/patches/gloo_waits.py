"""Waits for the sends and receives of a gloo connection, and ends these waits when the connection ends.

When a connection ends, gloo wakes only the waits for messages that have not begun. The wait for a message that is under
way lasts until its timeout, and cannot be cut into slices, since a timeout closes the connection. So a thread waits for
a sentinel, a message that is never sent, and aborts the other waits once the sentinel fails. `Work::abort` of torch's
C++ API has no binding in Python, and is called by its symbol.

Needed by: tests/patches/test_gloo_waits.py
Upstream: No report is known. It needs a binding of `Work::abort`, which https://github.com/pytorch/pytorch/pull/29928
added to C++ only, or waits that end with their connection.
"""

import ctypes
from collections.abc import Callable
from datetime import timedelta
from functools import cache
from threading import Thread, current_thread

import torch
from torch.distributed import Work

from decentral.patches.foreign_changes import warn_of_change
from decentral.patches.gloo_groups import INSTANT

_LIFETIME = timedelta(days=36_500)  # gloo counts nanoseconds in 63 bits
_CLASSES = ("N4c10d16ProcessGroupGloo8SendWork", "N4c10d16ProcessGroupGloo8RecvWork")  # as the compiler spells them
_VTABLE_HEADER_BYTES = 2 * ctypes.sizeof(ctypes.c_void_p)


class ConnectionWatch:
    """Waits for the transfers of one connection, from any thread. The connection stays open until `stop` is called.

    Args:
        receive_nothing: posts a receive of a message that is never sent.
    """

    def __init__(self, receive_nothing: Callable[[], Work]) -> None:
        self._awaited: set[Work] = set()
        self._failure: str | None = None  # gloo's words for the end of the connection
        self._watching: tuple[Thread, Work] | None = None  # the thread and its sentinel
        try:
            sentinel = receive_nothing()
        except RuntimeError:  # the connection has ended already, so no transfer can begin
            return
        if _find_abort(sentinel) is None:
            if (
                type(sentinel) is Work
            ):  # other work is that of a group which wraps gloo, and no fault of torch's version
                warn_of_change(
                    "c10d::ProcessGroupGloo::RecvWork::abort",
                    "a neighbor that fails in the middle of a message over gloo is noticed only after `timeout_s`, and "
                    "never with `survive`",
                )
            return
        thread = Thread(target=self._watch, args=(sentinel,), name="gloo watch", daemon=True)
        self._watching = thread, sentinel
        thread.start()

    def _watch(self, sentinel: Work) -> None:
        try:
            sentinel.wait(_LIFETIME)
        except RuntimeError as error:
            self._failure = str(error)
            for transfer in tuple(self._awaited):
                _abort(transfer)

    def wait(self, transfer: Work, timeout_s: float) -> None:
        """Wait until a transfer is complete; raises RuntimeError if the connection ends or the time is up."""
        self._awaited.add(transfer)
        timeout = timedelta(seconds=timeout_s)
        try:
            # A transfer that was complete when the connection ended counts, even if its wait has been aborted.
            while not transfer.wait(timeout if self._failure is None else INSTANT):
                pass
        except RuntimeError as error:
            raise RuntimeError(self._failure or str(error)) from None
        finally:
            self._awaited.discard(transfer)

    def stop(self) -> None:
        """End the watching thread, which first aborts all waits if the connection has ended. Call it once."""
        if self._watching is not None:
            thread, sentinel = self._watching
            self._watching = None
            _abort(sentinel)
            if thread is not current_thread():  # the garbage collector runs in any thread
                thread.join()


def _abort(transfer: Work) -> None:
    """Let the present or next `wait` of a transfer return False; the transfer itself goes on."""
    if (abort := _find_abort(transfer)) is not None:
        abort()


def _find_abort(transfer: Work) -> Callable[[], object] | None:
    """Return the `abort` of a send or receive of gloo; None for other work, or if torch is built in another way."""
    if type(transfer) is not Work or not (methods := _load_abort_methods()):
        return None
    address = _read_pointer(id(transfer) + object.__basicsize__)  # where pybind11 keeps the C++ object
    method = methods.get(_read_pointer(address))
    return None if method is None else lambda: method(address)


@cache
def _load_abort_methods() -> dict[int, Callable[[int], object]]:
    """Return `abort` of gloo's sends and receives, by the vtable pointer with which their C++ objects begin."""
    if type(Work).__name__ != "pybind11_type":
        return {}
    library = ctypes.CDLL(torch._C.__file__)
    methods: dict[int, Callable[[int], object]] = {}
    for name in _CLASSES:
        try:
            vtable = ctypes.c_char.in_dll(library, f"_ZTV{name}E")
            abort = library[f"_Z{name}5abortEv"]
        except (AttributeError, ValueError):
            return {}
        abort.argtypes = [ctypes.c_void_p]
        abort.restype = None
        methods[ctypes.addressof(vtable) + _VTABLE_HEADER_BYTES] = abort
    return methods


def _read_pointer(address: int) -> int:
    return ctypes.c_size_t.from_address(address).value
