"""Finds the tensors of a method's state that derive from the weights, such as anchors and earlier models.

A method does not declare them. So its `init` is called twice: such a tensor gets other values for -x than for x.
"""

import torch
from torch import Tensor

from decentral.runtime.bitwise_equality import is_bitwise_equal
from decentral.runtime.method_state import list_tensors
from decentral.runtime.replica.replica import Replica


def find_weight_copies(replica: Replica) -> dict[str, Tensor]:
    """Return these tensors by name, with the values that they would start with at the present weights."""
    model = replica.model
    x = model.x
    model.x = x.neg()
    try:
        of_negated_model = _list_initial_tensors(replica)
    finally:
        model.x = x
    fresh = _list_initial_tensors(replica)
    return {name: tensor for name, tensor in fresh.items() if not is_bitwise_equal(tensor, of_negated_model[name])}


@torch.no_grad()
def _list_initial_tensors(replica: Replica) -> dict[str, Tensor]:
    peer = replica.node.peer
    peer.round = 0  # the node sets the true round again when its next step begins
    return list_tensors(replica.algorithm.init(replica.model.x, peer))
