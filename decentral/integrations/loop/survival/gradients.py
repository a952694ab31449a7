"""The reducer of `tree-allreduce` under `survive`, for `wrap` and for experiments.

It keeps the node's own gradients until their pass has finished, so that it can send them again.
"""

from collections.abc import Callable, Iterator
from typing import cast

import torch
from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.integrations.loop.ddp.bucket_gradients import BucketGradients
from decentral.integrations.loop.ddp.ddp_replica import DDPReplica
from decentral.patches.lazy_dynamo import exclude_from_compilation
from decentral.runtime.survival.trees.journal import Journal
from decentral.runtime.survival.trees.node import SurvivingCommunication, SurvivingDDPNode
from decentral.runtime.trees.buckets import GradientBucket


class SurvivingGradients(BucketGradients):
    """Connects a replica, and averages its gradients over the nodes that finish each pass; see `BucketGradients`."""

    _node: SurvivingDDPNode

    def __init__(
        self, replica: DDPReplica, may_average: Callable[[], bool], on_begin: Callable[[], None] = lambda: None
    ) -> None:
        communication = cast(SurvivingCommunication, replica.communication)
        parameters = replica.model.parameters
        replica.node.use_communication(communication)
        super().__init__(replica.node, communication, parameters, lambda: self._is_last and may_average(), on_begin)
        self._passes = communication.average
        self._journal = self._node.readmission.journal = Journal(self._node, replica.local, self._buckets)
        self._own: dict[nn.Parameter, Tensor | None] = {}  # the gradients of the buckets that are sent
        self._means: list[Tensor] = []
        self._is_dividing = False  # within `iterate_microbatches`
        self._is_last = True  # whether no further microbatch is to be added to the next backward pass
        self._has_tried = False  # whether the last microbatch has had its pass

    def iterate_microbatches(self, count: int) -> Iterator[int]:
        """Yield this node's microbatches of a step, until the gradients are the sum of all `count`."""
        computed: list[int] = []
        self._is_averaged = False
        self._is_dividing = True
        try:
            while not self._is_averaged:
                claims, left = self._passes.claim(count)
                if claims[: len(computed)] != computed:  # others have taken them over
                    self.clear_gradients()
                    computed = []
                self._is_last = not left and len(claims) <= len(computed) + 1
                if len(claims) > len(computed):
                    computed.append(claims[len(computed)])
                    self._has_tried = False
                    self._passes.pace.begin()
                    yield computed[-1]
                    self._passes.pace.end()
                elif self._is_last:
                    self._average()
        finally:
            self._is_dividing = False
            self._is_last = True

    @exclude_from_compilation
    def _on_gradient(self, parameter: Tensor) -> None:
        if self._is_dividing and self._is_last and self._has_tried:
            raise ConfigError(
                "found a second backward pass for one number of optimizer.microbatches; add up the losses, and call "
                "backward() once"
            )
        super()._on_gradient(parameter)

    def _send(self, bucket: GradientBucket) -> None:
        passes = self._passes
        if (straggler := self._communication.straggler) is not None:
            straggler.delay_bucket()
        if not self._own:
            passes.keeps_results = self._journal.is_recording
            if not self._is_dividing:  # there the view must be the one in which the microbatches were claimed
                passes.open()
        self._own |= {parameter: parameter.grad for parameter in bucket.parameters}
        self._means.append(bucket.join())
        if self._is_dividing:
            self._means[-1].mul_(passes.trees.place.nodes)
        passes.add(self._means[-1], bucket.parameters, bucket.matrices)

    @exclude_from_compilation
    def _average(self) -> None:
        self._has_tried = True
        super()._average()
        while not (self._is_averaged or self._is_dividing):
            super()._average()

    def _wait(self) -> bool:
        passes = self._passes
        own, self._own = self._own, {}
        means, self._means = self._means, []
        is_used = passes.finish([gradient is not None for gradient in own.values()])
        if is_used is not None:
            for parameter, has_gradient in zip(own, is_used, strict=True):
                parameter.grad = parameter.grad if has_gradient else None
            if passes.keeps_results:
                self._journal.see_pass(passes.trees, passes.lanes.list_results(), means)
        elif passes.view is None:  # the script goes on to its step, which the node then leaves out
            self._node.has_lost_gradient = True
            torch._foreach_zero_(means)
        else:
            for parameter, gradient in own.items():
                parameter.grad = gradient
        return is_used is not None or passes.view is None

    def see_forward(self, *, may_be_last: bool) -> None:
        """Do nothing, since autograd adds to the gradients, where the trees see it."""
