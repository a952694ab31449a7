"""The reducer of `tree-allreduce` under `survive`, for `wrap` and for experiments.

It keeps the node's own gradients until their pass has finished, so that it can send them again.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import isnan
from typing import cast

import torch
from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.integrations.loop.data.receipts import Receipts
from decentral.integrations.loop.ddp.bucket_gradients import BucketGradients
from decentral.integrations.loop.ddp.ddp_replica import DDPReplica
from decentral.patches.lazy_dynamo import exclude_from_compilation
from decentral.runtime.launch.process_settings import keep_freed_memory
from decentral.runtime.shards import count_parts, get_shard, is_sharded
from decentral.runtime.survival.trees.edits import Means, list_rates, use_rates
from decentral.runtime.survival.trees.journal import Journal
from decentral.runtime.survival.trees.microbatches import Pace
from decentral.runtime.survival.trees.node import SurvivingCommunication, SurvivingDDPNode
from decentral.runtime.trees.buckets import GradientBucket


class SurvivingGradients(BucketGradients):
    """Connects a replica, and averages its gradients over the nodes that finish each pass; see `BucketGradients`.

    Attributes:
        is_idle: whether the script leaves this step out, for lack of a batch, so that it will not clip the mean.
    """

    _node: SurvivingDDPNode

    def __init__(
        self, replica: DDPReplica, may_average: Callable[[], bool], on_begin: Callable[[], None] = lambda: None
    ) -> None:
        communication = cast(SurvivingCommunication, replica.communication)
        parameters = replica.model.parameters
        ranks = replica.ranks.size
        if ranks > 1 and not all(is_sharded(each) and count_parts(each) == ranks for each in parameters):
            raise ConfigError(
                f"found tree-allreduce with `survive` in nodes of {ranks} ranks that hold copies of parameters; shard "
                "the model over all ranks of a node with FSDP2, or make each rank a node, with ranks_per_node 1"
            )
        replica.node.use_communication(communication)
        super().__init__(replica.node, communication, parameters, lambda: self._is_last and may_average(), on_begin)
        self._passes = communication.average
        self._journal = self._node.readmission.journal = Journal(self._node, replica.local, self._buckets)
        self._own: dict[nn.Parameter, Tensor | None] = {}  # the gradients of the buckets that are sent
        self._joined: list[Tensor] = []
        self._cpu_bytes = sum(shard.nbytes for shard in map(get_shard, parameters) if shard.is_cpu)
        self._means: Means | None = None  # of the last pass, if a member was idle in it
        self._optimizer = replica.local.example
        self._pace = Pace()
        self.receipts = Receipts()
        self.is_idle = False
        self._is_dividing = False  # within `iterate_microbatches`
        self._is_last = True  # whether no further microbatch is to be added to the next backward pass
        self._has_tried = False  # whether the last microbatch has had its pass

    def iterate_microbatches(self, count: int) -> Iterator[int]:
        """Yield this node's microbatches of a step, until the gradients are the sum of all `count`."""
        if self._node.ranks.size > 1:
            raise ConfigError(
                "found optimizer.microbatches with `survive` in nodes of several ranks, whose shards may lose a node "
                "in different steps; accumulate in a loop of your own, within model.no_sync()"
            )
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
                    self._pace.begin()
                    yield computed[-1]
                    self._pace.end()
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
            keep_freed_memory(3 * self._cpu_bytes)  # the own gradients and the buckets, which each step frees
            passes.keeps_results = self._journal.is_recording
            if not self._is_dividing:  # there the view must be the one in which the microbatches were claimed
                passes.open()
        self._own |= {parameter: parameter.grad for parameter in bucket.parameters}
        self._joined.append(joined := bucket.join())
        if self._is_dividing:
            joined.mul_(passes.trees.place.nodes)
        passes.add(joined, bucket.parameters, bucket.matrices)

    @exclude_from_compilation
    def _average(self) -> None:
        self._has_tried = True
        super()._average()
        while not (self._is_averaged or self._is_dividing):
            super()._average()

    def _wait(self) -> bool:
        passes = self._passes
        own, self._own = self._own, {}
        buckets, self._joined = self._joined, []
        flags = [gradient is not None for gradient in own.values()]
        tally = passes.finish([self.is_idle, *flags], [self._pace.pop_seconds(), *self.receipts.write()])
        self._means = None
        if tally is None and passes.view is not None:
            for parameter, gradient in own.items():
                parameter.grad = gradient
            return False
        if tally is None:  # the script goes on to its step, which the node then leaves out
            self._node.has_lost_gradient = True
            self.receipts.see_loss()
            torch._foreach_zero_(buckets)
            return True
        passes.seconds = {node: row[0] for node, row in tally.numbers.items()}
        self.receipts.see_pass({node: row[1:] for node, row in tally.numbers.items()})
        has_idle_member, *are_used = tally.flags
        for parameter, is_used in zip(own, are_used, strict=True):
            parameter.grad = parameter.grad if is_used else None
        means = Means(buckets) if has_idle_member or passes.keeps_results else None
        self._means = means if has_idle_member else None
        if means is not None and passes.keeps_results:
            self._journal.see_pass(passes.trees, passes.lanes.list_results(), means)
        return True

    @contextmanager
    def share_edits(self, skips: bool) -> Iterator[bool]:
        """Let idle members step as the others' scripts do, within the context; it yields whether all skip the step.

        All members take each step within it. That costs a pass of its own only if one of them is idle.
        """
        means, self._means = self._means, None
        is_idle, self.is_idle = self.is_idle, False
        if means is None:
            yield skips
            return
        own = [float(not is_idle), means.find_factor(), *list_rates(self._optimizer.param_groups)]
        tally = None
        while tally is None and self._passes.open() is not None:
            tally = self._passes.finish([skips], own)
        self._node.has_lost_gradient |= tally is None
        busy = [] if tally is None or tally.flags[0] else [row for row in tally.numbers.values() if row[0]]
        if not (is_idle and busy):
            yield not busy
            return
        _, factor, *rates = busy[0]
        means.multiply_(factor)
        if isnan(factor):
            self._node.leave_step("it had no batch, and cannot change the mean gradient as the script does")
        with use_rates(self._optimizer.param_groups, rates):
            yield False
