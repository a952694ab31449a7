"""The effect by which `tree-allreduce` asks a simulator to carry its messages. It is not for other methods."""

from collections.abc import Sequence
from dataclasses import dataclass

from torch import Tensor

from decentral.interface.effects import Effect
from decentral.topology.trees.hops import Stage
from decentral.topology.trees.packing import Packing


@dataclass(frozen=True, slots=True, eq=False)
class TreeHops(Effect[None]):
    """Run the stages of an all-reduce of gradients along spanning trees. All nodes take part, with equally many stages.

    Only simulators in rounds answer it; real ranks run the same stages in a hook of DDP, during the backward pass.
    """

    stages: Sequence[Stage[Tensor]]
    packing: Packing
    sizes: tuple[int, ...]  # bytes of the vectors that travel along the trees, one after the other
    bytes_sent: int  # by this node
