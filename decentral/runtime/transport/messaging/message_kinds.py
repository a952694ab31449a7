"""The kinds of single messages that a method sends, for `NodeMessages` and `Responses`.

A method lists one example payload for each kind, the same at all nodes. A frame's header names its kind by a signature,
the checksum of the payload's shapes and dtypes. The method sees the kind as an index into its list.
"""

from decentral.interface.peer import Message, Payload
from decentral.runtime.transport.frames import signature
from decentral.runtime.transport.messaging.channel import Delivery


class MessageKinds:
    """Translates between a method's kinds of messages and the signatures in headers.

    Attributes:
        examples: one payload for each kind, in the method's order.
        by_signature: the same payloads, as `Receiver.kinds` takes them.
    """

    def __init__(self, examples: tuple[Payload, ...]) -> None:
        self.examples = examples
        self._signatures = [signature(example) for example in examples]
        self.by_signature = dict(zip(self._signatures, examples, strict=True))

    def find_signature(self, payload: Payload) -> int | None:
        """Return the signature of a payload to send; None if it is of no kind, and might end the receiving process."""
        payload_signature = signature(payload)
        return payload_signature if payload_signature in self.by_signature else None

    def build_message(self, delivery: Delivery, examples: tuple[Payload, ...]) -> Message:
        """Return a received frame as a message, with each tensor on the device of its example.

        Args:
            examples: the kinds as the method lists them now.
        """
        kind = self._signatures.index(delivery.header.signature)
        pairs = zip(delivery.payload, examples[kind], strict=True)
        payload = tuple([view if example.is_cpu else view.to(example.device) for view, example in pairs])
        return Message(delivery.connection.neighbor, kind, payload)
