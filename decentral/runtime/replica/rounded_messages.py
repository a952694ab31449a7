"""Lets nodes gossip in messages of 16 bits if their parameters have 16 bits. `RoundRunner` installs the hook.

The method works on a float32 vector x_i. With R the rounding to the parameters' dtype, node i sends R(x_i), and uses
R(x_j) + (x_i - R(x_i)) in place of the vector of neighbor j. Mixing is then, in float32,

    x_i+ = x_i + sum_j w_ij (R(x_j) - R(x_i))

Each remainder x_i - R(x_i) stays at its node, so the mean of all vectors is kept. Other tensors are sent unchanged.
That includes copies of x_i: the model is recognized as the very tensor that the hook was given. A method with the trait
`amplifies_rounding` gets no hook, and sends its model in float32.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from decentral.interface.peer import Collect, Effect, Exchange, ExchangeMessages, Mix, Payload, Post, Ticket
from decentral.primitives.weighted_sum import add_weighted_, once_warm, sum_weights
from decentral.runtime.node import Perform


class RoundedMessages:
    """An effect hook of a `Node` that rounds the model in every payload that goes to all neighbors alike.

    Args:
        x: `(d,)`, the model in float32.
        dtype: the dtype of the model's parameters, in which the model is sent.
    """

    def __init__(self, x: Tensor, dtype: torch.dtype) -> None:
        self._x = x
        self._dtype = dtype
        self._posted: dict[Ticket, tuple[Payload, Payload]] = {}  # the exact payload and the rounded payload

    def answer(self, perform: Perform, effect: Effect[Any]) -> object:
        """Perform an effect by `perform` and return its answer; round the model if the effect sends it."""
        match effect:
            case Mix(work=None) if effect.x is self._x:
                self._mix(perform, effect)
                return None
            case Exchange(messages=messages) if self._broadcasts_model(messages):
                sent = self._round(messages)
                return self._widen(perform(Exchange(sent)), messages.like, sent.like)
            case Post(messages=messages) if self._broadcasts_model(messages):
                sent = self._round(messages)
                ticket: Ticket = perform(Post(sent))
                self._posted[ticket] = messages.like, sent.like
                return ticket
            case Collect(ticket=ticket) if ticket in self._posted:
                return self._widen(perform(effect), *self._posted.pop(ticket))
        return perform(effect)

    def _mix(self, perform: Perform, effect: Mix) -> None:
        """Exchange the rounded model, and mix in place by the formula in the module's docstring."""
        x = self._x
        row = effect.row
        sent = self._x.to(self._dtype)
        received = perform(Exchange(ExchangeMessages.broadcast((sent,), row.to, row.sources)))
        # The formula assumes weights that sum to 1. Otherwise its first term is x_i times their sum.
        scale = sum_weights(list(row.weights.values()))
        if scale != 1:
            x.mul_(scale)
        senders = sorted(received)
        once_warm(add_weighted_)(x, [row.weights[j] for j in senders], [received[j][0] for j in senders], sent)

    def _broadcasts_model(self, messages: ExchangeMessages) -> bool:
        """Return whether all receivers get the same payload, and that payload contains the model."""
        is_broadcast = all(payload is messages.like for payload in messages.to.values())
        return is_broadcast and any(tensor is self._x for tensor in messages.like)

    def _round(self, messages: ExchangeMessages) -> ExchangeMessages:
        payload = tuple(tensor.to(self._dtype) if tensor is self._x else tensor for tensor in messages.like)
        return ExchangeMessages.broadcast(payload, tuple(messages.to), messages.sources)

    def _widen(self, received: Mapping[int, Payload], given: Payload, sent: Payload) -> dict[int, Payload]:
        """Return the received payloads, with this node's rounding remainder added to each neighbor's model.

        Args:
            given: this node's payload as the algorithm gave it.
            sent: the same payload with the model rounded.
        """
        return {
            sender: tuple(
                theirs if exact is rounded else (exact - rounded).add_(theirs)
                for theirs, exact, rounded in zip(payload, given, sent, strict=True)
            )
            for sender, payload in received.items()
        }
