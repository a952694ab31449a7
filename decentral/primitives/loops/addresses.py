"""Arrays at addresses, by which one compiled loop takes any number of vectors."""

from typing import Any

import numba

from decentral.compiled import subroutine


@subroutine(locals={"pointer": numba.types.voidptr})
def view_address(address: Any, size: Any, like: Any) -> Any:
    """Return the `size` elements at an address as an array with the dtype of `like`. Nothing is checked."""
    pointer = address
    return numba.carray(pointer, size, like.dtype)
