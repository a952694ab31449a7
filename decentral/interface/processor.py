"""What a method that responds to messages knows of the processor that does this work, and predicts of its pace."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

FULL_LOAD = 0.85
"""Share of the time at work from which on a responder is taken to limit its messages."""


@dataclass(slots=True)
class Processor:
    """The cores on which a node's responder runs, and the memory of its messages; the driver keeps this up to date.

    Attributes:
        is_concurrent: whether the responder runs in other threads than the node's, as it does in a real process.
        threads: how many it may use at present.
        real_parameters: in virtual time, the size of the model for which the node's stands in, if there is one.
        owed_s: seconds of a core that the responder's work would take at that size. The responder adds to it, and the
            simulator lets that time pass.
        load: share of the recent time in which the responder was at work.
        allocate_message: given a neighbor and a kind of message, returns memory like that payload's first tensor. The
            node's next `Send` takes it without a copy, if it goes there; it must not be used after that.
    """

    is_concurrent: bool = False
    threads: int = 1
    real_parameters: int | None = None
    owed_s: float = 0.0
    load: float = 0.0
    allocate_message: Callable[[int, tuple[Tensor, ...]], Tensor] = lambda _, like: torch.empty_like(like[0])

    def record_load(self, worked_s: float, elapsed_s: float) -> None:
        """Record for how long the responder was at work in a further period, which is a step or longer."""
        if elapsed_s > 0:
            self.load += (worked_s / elapsed_s - self.load) / 4

    @property
    def is_saturated(self) -> bool:
        """Whether the responder has hardly been idle."""
        return self.load > FULL_LOAD


class PassConditions(NamedTuple):
    """A model, the seconds of its step, and the line of each node; a rate may be infinite."""

    parameters: int
    step_s: float
    rate_bit_s: float
    latency_s: float


class PassPrediction(NamedTuple):
    """How long a node's streams take for a pass over the model, and their memory.

    Attributes:
        bits: the fewest of any stream.
        limit: `link`, `latency`, `processor`, or `steps` if the method allows no shorter passes.
        main_memory_bytes: of the streams' state, snapshots and changes.
        gpu_bytes: of their buffer, if the model is on a GPU.
    """

    bits: int
    pass_steps: float
    limit: str
    main_memory_bytes: int
    gpu_bytes: int
