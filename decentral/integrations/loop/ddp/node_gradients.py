"""Averages the gradients among the ranks of one node, as DDP does, before the method sees them.

`Session.wrap` uses this module if a node has several ranks that each hold the whole model. To the method, these ranks
then are one node with a larger batch.
"""

import warnings

from torch import Tensor

from decentral.errors import find_stack_level
from decentral.integrations.loop.arguments.settings import resolve_plain_method
from decentral.integrations.loop.ddp.ddp_reducer import DDPReducer
from decentral.integrations.loop.watch.first_gradient import fingerprint
from decentral.integrations.loop.watch.watcher import GradientHooks, Watcher
from decentral.patches.backward_pass import is_in_backward
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.launch.world import World


class NodeGradients(GradientHooks):
    """Runs torch's DDP among the ranks of one node, over NCCL or shared memory; see `GradientHooks` for the methods.

    Args:
        process_group: torch's process group of the node's ranks.
        number: the run number of the model, which counts the models that the job has wrapped.
    """

    def __init__(self, watcher: Watcher, world: World, process_group: object, number: int) -> None:
        replica = watcher.replica
        model = replica.model
        assert world.node_groups is not None
        plain = resolve_plain_method("ddp", None)
        assert plain is not None
        communication = DDPCommunication(plain.options, model.layout, model.dtype, world.ranks.size, process_group)
        groups = world.node_groups.for_run(number, model.x.device)
        self._reducer = DDPReducer(
            replica.node,
            communication,
            communication.build,
            model.module,
            groups,
            always=replica.local.needs_closure,
            may_average=lambda: not replica.is_suspended,
            ignored=model.local_tensors.names,
            on_average=watcher.scaling.see_average,
        )
        watcher.scaling.remove()  # its hooks would see this rank's own gradients
        self._world = world
        self._first_norm = 0.0  # of the last parameter's first gradient on this rank, before it is averaged
        self._first_hook = model.parameters[-1].register_hook(self._see_first_gradient)  # type: ignore[no-untyped-call]
        self._is_first_step = True

    def _see_first_gradient(self, gradient: Tensor) -> None:
        if not self._first_norm and not gradient.is_sparse:
            self._first_norm = fingerprint(gradient.reshape(-1))[1]

    def see_forward(self, *, may_be_last: bool) -> None:
        if not is_in_backward():
            self._reducer.see_forward(may_be_last=may_be_last)

    def finish(self, *, is_skipped: bool = False) -> None:
        if is_skipped and not self._reducer.has_sent_gradients:
            self._reducer.clear_gradients()
        self._reducer.finish()
        if self._is_first_step:
            self._is_first_step = False
            self._warn_of_same_samples()

    def _warn_of_same_samples(self) -> None:
        """Warn if all ranks of node 0 computed the same first gradient. All ranks of a node call this together."""
        self._first_hook.remove()
        (norms,) = self._world.ranks.agree("a step", self._first_norm)
        are_equal = min(norms) == max(norms)
        if self._world.speaks_for_job and are_equal and 0 < min(norms) < float("inf"):
            warnings.warn(
                "the ranks of node 0 computed the same first gradient, so they seem to train on the same samples; give "
                "each rank its own, such as by DistributedSampler(data), which counts all ranks",
                stacklevel=find_stack_level(),
            )

    def end_step(self) -> None:
        self._reducer.end_step()

    def close(self) -> None:
        self._first_hook.remove()
        self._reducer.close()
