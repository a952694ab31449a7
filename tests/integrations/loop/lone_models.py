"""Compare a wrapped model of one node with a plain one."""

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from decentral.integrations.loop.session import Session
from tests.integrations.loop.features import Feature


def same(one: Any, other: Any) -> bool:
    """Whether two nested states are equal bit for bit."""
    if isinstance(one, Tensor):
        return isinstance(other, Tensor) and one.dtype == other.dtype and torch.equal(one, other)
    if isinstance(one, Mapping):
        return one.keys() == other.keys() and all(same(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(same, one, other))
    return bool(one == other)


def compared(feature: Feature, session: Session, algorithm: Mapping[str, Any]) -> None:
    plain, plain_optimizer = feature.start()
    start = copy.deepcopy(plain.state_dict())
    feature.loop(plain, plain_optimizer)
    model, optimizer = session.wrap(*feature.start(), algorithm=algorithm)
    feature.loop(model, optimizer)
    assert not same(plain.state_dict(), start)
    assert same(model.state_dict(), plain.state_dict())
    assert same(optimizer.state_dict(), plain_optimizer.state_dict())
    for ours, theirs in zip(model.parameters(), plain.parameters(), strict=True):
        assert (ours.grad is None) == (theirs.grad is None)
        assert ours.grad is None or torch.equal(ours.grad, theirs.grad)
