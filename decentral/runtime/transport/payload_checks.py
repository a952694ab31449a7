"""Checks of payloads, with the same errors on every transport and in the simulators."""

from math import isfinite

import torch
from torch import Tensor

from decentral.interface.peer import Payload
from decentral.runtime.bitwise_equality import is_bitwise_equal
from decentral.runtime.transport.frames import FrameError


def versions(payload: Payload) -> tuple[int, ...]:
    """Return each tensor's count of in-place writes; equal counts at two times show that the payload is unchanged."""
    return tuple([tensor._version for tensor in payload])


def copy_views(payload: Payload) -> Payload:
    """Return the payload, with copies of those tensors that are views."""
    return tuple(tensor.clone() if tensor._is_view() else tensor for tensor in payload)


def check_untouched(payload: Payload, posted: tuple[int, ...], node: int, sent: Payload) -> None:
    """Raise RuntimeError if a payload changed between Post and Collect; a link might send a mix of old and new values.

    Args:
        payload: the payload as it is now.
        posted: the payload's `versions` when it was posted.
        node: the node that posted it.
        sent: a copy of the payload from that time; only the copies of views are read. A write elsewhere in the base
            tensor also raises a view's version, so views are compared by value.
    """
    for tensor, version, copy in zip(payload, posted, sent, strict=True):
        if tensor._version != version and not (tensor._is_view() and is_bitwise_equal(tensor, copy)):
            raise RuntimeError(
                f"node {node} changed a payload between Post and Collect; post a clone, or change it later"
            )


def check_values(payload: Payload, own: Payload, max_magnitude: float | None) -> None:
    """Raise FrameError if a received payload has a number that is not finite, or absurdly large.

    Args:
        own: the corresponding payload of the node itself.
        max_magnitude: the factor by which a number may exceed the largest number of the node's own tensor, or exceed 1
            if that is larger; None for any factor.
    """
    for tensor, reference in zip(payload, own, strict=True):
        if not tensor.is_floating_point() or not tensor.numel():
            continue
        largest = _find_largest_magnitude(tensor)
        if not isfinite(largest):
            raise FrameError("it has values that are not finite")
        if max_magnitude is None or largest <= max_magnitude:
            continue
        usual = _find_largest_magnitude(reference)
        if largest > max_magnitude * usual:
            raise FrameError(f"it has a value of magnitude {largest:.3g}, while the node's own largest is {usual:.3g}")


def _find_largest_magnitude(tensor: Tensor) -> float:
    low, high = torch.aminmax(tensor)
    return float(torch.maximum(-low, high))


def check_alike(payload: Payload, like: Payload, sender: int, receiver: int) -> None:
    """Raise RuntimeError if two payloads of one exchange differ in shape or dtype, which would end a real process."""
    if payload is like:
        return
    sent = _list_layout(payload)
    expected = _list_layout(like)
    if sent != expected:
        raise RuntimeError(
            f"node {sender} sent {sent} to node {receiver} in an exchange of {expected}; all payloads of an exchange "
            "must be tensors of the same shapes and dtypes"
        )


def _list_layout(payload: Payload) -> list[tuple[tuple[int, ...], torch.dtype]]:
    return [(tuple(tensor.shape), tensor.dtype) for tensor in payload]


def kind_of(payload: Payload, kinds: tuple[Payload, ...], node: int) -> int:
    """Return the index of the example in `kinds` that has the payload's shapes and dtypes.

    Raises:
        RuntimeError: no example has them, so no node could receive the payload.
    """
    layout = _list_layout(payload)
    known = [_list_layout(kind) for kind in kinds]
    if layout not in known:
        raise RuntimeError(f"node {node} sent a message of {layout}; required: one of {known}")
    return known.index(layout)
