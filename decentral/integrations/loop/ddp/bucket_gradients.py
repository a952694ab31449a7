"""Hands gradients to the tree all-reduce during the backward pass, where torch's DDP cannot.

That is so under FSDP2, which computes a shard's gradient itself, once it has averaged a layer's gradient over the ranks
of the node. It then calls the shard's hooks, and from there the gradient goes to the counterparts in other nodes. And
it is so under `survive`, whose reducer extends this one.
"""

from collections.abc import Callable, Sequence
from time import monotonic

from torch import Tensor, nn
from torch.futures import Future

from decentral.integrations.loop.gradient_hooks import call_after_gradient
from decentral.patches.backward_pass import call_after_backward
from decentral.patches.lazy_dynamo import exclude_from_compilation
from decentral.runtime.ddp.ddp_node import DDPNode
from decentral.runtime.ddp.tree_communication import TreeCommunication
from decentral.runtime.shards import get_shard
from decentral.runtime.trees.buckets import GradientBucket, form_buckets


class BucketGradients:
    """Averages the gradients of parameters or of their shards after each backward pass, as DDP does.

    `DDPWatcher` uses it in place of a `DDPReducer`, which describes the public methods and attributes.

    Args:
        communication: connected, for the same parameters.
        may_average: returns False while gradients are only added up, as within `no_sync`.
        on_begin: called when this node begins to communicate for a step.
    """

    def __init__(
        self,
        node: DDPNode,
        communication: TreeCommunication,
        parameters: Sequence[nn.Parameter],
        may_average: Callable[[], bool],
        on_begin: Callable[[], None],
    ) -> None:
        self._node = node
        self._communication = communication
        self._parameters = parameters
        self._buckets = form_buckets(parameters, communication.bucket_bytes)
        self._may_average = may_average
        self._on_begin = on_begin
        self._arrived: set[Tensor] = set()  # the parameters with a gradient of this backward pass
        self._sent = 0  # buckets of this pass
        self._under_way: list[Future[Tensor]] = []
        self._zeroed: list[Tensor] = []  # the parameters that were given zeros in place of no gradient
        self._is_averaged = False
        self._averaged_version = 0
        self.waits_since: float | None = None
        self.has_begun = False
        self.has_edited_average = False
        self._handles = [call_after_gradient(parameter, self._on_gradient) for parameter in parameters]

    @exclude_from_compilation
    def _on_gradient(self, parameter: Tensor) -> None:
        self._is_averaged = False
        if not self._may_average():
            return
        if not self._arrived:
            # Twice, to come after the callback in which FSDP reduces the last gradients.
            call_after_backward(lambda: call_after_backward(self._average))
        self._arrived.add(parameter)
        while self._sent < len(self._buckets) and self._arrived.issuperset(self._buckets[self._sent].parameters):
            self._send_next()

    def _send_next(self) -> None:
        if not self.has_begun:
            self.has_begun = True
            self._on_begin()
        self._send(self._buckets[self._sent])
        self._sent += 1

    def _send(self, bucket: GradientBucket) -> None:
        """Begin to average the next bucket."""
        self._zeroed += [parameter for parameter in bucket.parameters if parameter.grad is None]
        trees, memory = self._communication.trees, self._communication.memory
        self._under_way.append(trees.average(bucket.join(), self._sent, bucket.parameters, bucket.matrices, memory))

    @exclude_from_compilation
    def _average(self) -> None:
        """Send the remaining buckets, and wait for all."""
        while self._sent < len(self._buckets):
            self._send_next()
        self._sent = 0
        self._arrived.clear()
        self.waits_since = monotonic()
        self._is_averaged = self._wait()
        self._node.waited_s += monotonic() - self.waits_since
        self.waits_since = None
        self._averaged_version = self._read_gradient_version()

    def _wait(self) -> bool:
        """Wait for the buckets; return whether the gradients are their mean."""
        while self._under_way:
            self._under_way.pop().wait()
        for parameter in self._zeroed:
            if not get_shard(parameter.grad).any():
                parameter.grad = None
        self._zeroed.clear()
        return True

    def _read_gradient_version(self) -> int:
        return sum(parameter.grad._version for parameter in self._parameters if parameter.grad is not None)

    def see_forward(self, *, may_be_last: bool) -> None:  # noqa: ARG002
        """Keep the averaged gradients, to which FSDP would add those of the next backward pass unseen."""
        self._communication.trees.accumulation.keep_means(self._parameters)

    def stop_watching(self) -> None:
        """Do nothing, since no use of a gradient causes its average."""

    def finish(self) -> None:
        if not self._is_averaged:
            self._average()
        self.has_edited_average |= self._read_gradient_version() != self._averaged_version

    @property
    def has_sent_gradients(self) -> bool:
        return self.has_begun

    def clear_gradients(self) -> None:
        for parameter in self._parameters:
            parameter.grad = None

    def end_step(self) -> None:
        self._is_averaged = False
        self.has_begun = False

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()
