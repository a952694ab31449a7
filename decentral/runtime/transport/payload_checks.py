"""Checks of payloads, with the same errors on every transport and in the simulators."""

from math import isfinite

import torch
from torch import Tensor

from decentral.interface.peer import Payload
from decentral.runtime.bitwise_equality import is_bitwise_equal
from decentral.runtime.transport.frames import FrameError


def versions(payload: Payload) -> tuple[int, ...]:
    """Return how often each tensor was written in place; a posted payload whose versions are the same is unchanged."""
    return tuple([tensor._version for tensor in payload])


def copy_views(payload: Payload) -> Payload:
    """Return the payload, with copies of those tensors that are views."""
    return tuple(tensor.clone() if tensor._is_view() else tensor for tensor in payload)


def check_untouched(payload: Payload, posted: tuple[int, ...], node: int, sent: Payload) -> None:
    """Raise if a posted payload changed before it was collected: another transport would have sent parts of both.

    Args:
        payload: payload as it is now.
        posted: its versions when it was posted.
        node: node that posted it.
        sent: copy made then, at least of its views. Writing elsewhere in the base tensor also raises a view's version,
            so views are compared by value.
    """
    for tensor, version, copy in zip(payload, posted, sent, strict=True):
        if tensor._version != version and not (tensor._is_view() and is_bitwise_equal(tensor, copy)):
            raise RuntimeError(
                f"node {node} changed a payload between Post and Collect; post a clone, or change it later"
            )


def check_values(payload: Payload, own: Payload, max_magnitude: float | None) -> None:
    """Raise FrameError if a received payload has a number that is not finite, or absurdly large.

    Args:
        own: what the node itself sends in its place.
        max_magnitude: factor by which a number may exceed the largest of the node's own tensor, or 1.
    """
    for tensor, reference in zip(payload, own, strict=True):
        if not tensor.is_floating_point() or not tensor.numel():
            continue
        if not isfinite(largest := _find_largest(tensor)):
            raise FrameError("it has numbers that are not finite")
        if max_magnitude is None or largest <= max_magnitude:
            continue
        if largest > max_magnitude * (usual := _find_largest(reference)):
            raise FrameError(f"it has a number of size {largest:.3g}, where the node's own largest is {usual:.3g}")


def _find_largest(tensor: Tensor) -> float:
    low, high = torch.aminmax(tensor)
    return float(torch.maximum(-low, high))


def check_alike(payload: Payload, like: Payload, sender: int, receiver: int) -> None:
    """Raise if two payloads of one exchange differ in shape or dtype, which would end a real process."""
    if payload is not like and (found := _kinds(payload)) != (expected := _kinds(like)):
        raise RuntimeError(
            f"node {sender} sent {found} to node {receiver} in an exchange of {expected}; all payloads of an exchange "
            "must be tensors of the same shapes and dtypes"
        )


def _kinds(payload: Payload) -> list[tuple[tuple[int, ...], torch.dtype]]:
    return [(tuple(tensor.shape), tensor.dtype) for tensor in payload]


def kind_of(payload: Payload, kinds: tuple[Payload, ...], node: int) -> int:
    """Return the index of the kind of message that a payload is.

    Raises:
        RuntimeError: it is of no kind, so no node could receive it.
    """
    found = _kinds(payload)
    known = [_kinds(kind) for kind in kinds]
    if found not in known:
        raise RuntimeError(f"node {node} sent a message of {found}; required: one of {known}")
    return known.index(found)
