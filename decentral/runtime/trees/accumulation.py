"""Keeps the mean to which a script adds the gradients of a further backward pass, without `no_sync` around the first.

A gradient is copied just before autograd adds to it, if it still exists and the weights have not changed since its
average. So an ordinary step copies nothing. A wrong guess does no harm: the ranks compare their copies before they use
them, and a copy of zeros changes nothing.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from weakref import ref

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from decentral.patches.lazy_dynamo import exclude_from_compilation
from decentral.runtime.shards import get_shard, is_sharded


class Accumulation:
    """The means of one rank's parameters. FSDP adds to gradients without autograd, so its user calls `keep_means`."""

    def __init__(self) -> None:
        self._versions: dict[Tensor, int] = {}  # of the parameters whose gradient is a mean, when it was averaged
        self._means: dict[Tensor, Tensor] = {}
        self._watched: set[Tensor] = set()

    def keep_means(self, parameters: Iterable[Tensor]) -> None:
        """Copy the gradients of some parameters, if nothing has been added to them since their average."""
        for parameter in parameters:
            version = self._versions.pop(parameter, None)
            if version != parameter._version or parameter.grad is None or parameter.grad.is_sparse:
                continue
            mean = get_shard(parameter.grad).detach()
            if not mean.is_cpu or mean.any():  # a fused optimizer leaves the version, and a script may keep zeros
                self._means[parameter] = mean.clone()

    def pop_means(self, parameters: Sequence[Tensor]) -> list[Tensor | None]:
        """Return the mean that each parameter's gradient contains, or None. Call it when they are averaged again."""
        self.keep_means(parameters)  # those that the backward pass has not used
        for parameter in parameters:
            self._versions[parameter] = parameter._version
            if parameter not in self._watched and parameter.requires_grad and not is_sharded(parameter):
                self._watch(parameter)
        return [self._means.pop(parameter, None) for parameter in parameters]

    def forget(self) -> None:
        """Take no gradient for a mean, as after an average that was given up."""
        self._versions.clear()
        self._means.clear()

    def _watch(self, parameter: Tensor) -> None:
        self._watched.add(parameter)
        # DDP keeps this node of the graph alive. The garbage collector cannot see what its hooks hold.
        with torch.enable_grad():
            node = get_gradient_edge(parameter).node
        node.register_prehook(partial(_keep_mean, ref(self), ref(parameter)))


@exclude_from_compilation
def _keep_mean(accumulation: "ref[Accumulation]", parameter: "ref[Tensor]", _: object) -> None:
    if (owner := accumulation()) is not None and (alive := parameter()) is not None:
        owner.keep_means([alive])
