"""What a method that responds to messages knows of the processor that does this work."""

from dataclasses import dataclass


@dataclass(slots=True)
class Processor:
    """The cores on which a node's responder runs; the driver keeps this up to date.

    Attributes:
        is_concurrent: whether the responder runs in other threads than the node's, as it does in a real process.
        threads: how many it may use at present.
        real_parameters: in virtual time, the size of the model for which the node's stands in, if there is one.
        owed_s: seconds of a core that the responder's work would take at that size. The responder adds to it, and the
            simulator lets that time pass.
    """

    is_concurrent: bool = False
    threads: int = 1
    real_parameters: int | None = None
    owed_s: float = 0.0
