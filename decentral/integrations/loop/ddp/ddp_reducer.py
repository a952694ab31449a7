"""Drives torch's DistributedDataParallel (DDP), which averages a model's gradients while they are computed.

DDP prepares for a backward pass in its own forward pass. Here DDP wraps a module that holds the user's model and does
nothing, so the model itself stays as it is, with its names and all of its methods. `DDPWatcher` uses the reducer among
all ranks of the job, and `NodeGradients` among the ranks of one node.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from time import monotonic
from weakref import ref

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.parallel import DistributedDataParallel

from decentral.errors import ConfigError
from decentral.patches.backward_pass import call_after_backward
from decentral.patches.ddp_internals import rebuild_buckets, set_ignored_names
from decentral.patches.gradient_watch import GradientWatch
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.ddp.ddp_node import fill_gradients
from decentral.runtime.ddp.ddp_shared_memory import GradientAverager
from decentral.runtime.ddp.rank_counts import RankCounts
from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.node import Node


class _ModelHolder(nn.Module):
    """Holds a model, and does nothing in its forward pass; DDP leaves the model's tensors named in `ignored` alone."""

    def __init__(self, model: nn.Module, ignored: Collection[str]) -> None:
        super().__init__()
        self.model = model
        set_ignored_names(self, (f"model.{name}" for name in ignored))

    def forward(self) -> None:
        """Do nothing: the call only makes DDP prepare for the next backward pass."""


class DDPReducer:
    """Builds DDP for a module, and prepares its reducer for the backward passes of the user's loop.

    Call `see_forward` at each forward pass, `finish` before the optimizer steps, and `end_step` afterwards.

    A step may accumulate the gradients of several forward and backward passes. In the first step, DDP averages after
    every pass. In later steps it averages only the sum, in the last pass, as with DDP's `no_sync`. Which pass is the
    last is a guess from the step before. So gradients that are not averaged yet are watched, and averaged as soon as
    the loop uses them, as clipping does.

    A pass is *unseen* if no `see_forward` has come before it in its step: the model was compiled after it was wrapped,
    is in evaluation mode, or was not called. Its gradients are watched too, and so averaged at their first use.

    DDP averages only within a backward pass. To average at any other time, `_average` runs a backward pass of its own,
    which adds zeros to the gradients and so fires DDP's hooks.

    DDP waits for a gradient of every parameter that was trainable when DDP was built. Parameters that a pass did not
    use, or that are frozen by now, therefore send zeros.

    Args:
        node: the node to whose `waited_s` the time of waiting for other ranks is added.
        communication: the settings and the communication hook of DDP.
        build_ddp: builds DDP around a module, with the hook of `communication`.
        module: the user's model.
        groups: builds process groups of the ranks that average.
        always: average after every pass, for a loop whose number of passes changes from step to step.
        may_average: returns False while the gradients of an unseen pass must stay this rank's own.
        ignored: names of the module's parameters and buffers that stay each rank's own.
        on_use: called before gradients are averaged because the loop uses them.
        on_begin: called when this node begins to communicate for a step.
        on_wait: called after DDP has waited for the other ranks. With NCCL only the GPU waits, and may still do so.
        on_average: called when the gradients have become the average, before the loop uses them.

    Attributes:
        waits_since: `monotonic()` at the latest gradient, from which on the node may be waiting for other ranks; None
            once the backward pass has ended.
        has_begun: True if this node has begun to communicate for the next step.
        has_edited_average: True once the loop has changed averaged gradients before a step, as clipping does.
    """

    def __init__(
        self,
        node: Node,
        communication: DDPCommunication,
        build_ddp: Callable[[nn.Module], DistributedDataParallel],
        module: nn.Module,
        groups: GroupBuilder,
        *,
        always: bool,
        may_average: Callable[[], bool] = lambda: True,
        ignored: Collection[str] = (),
        on_use: Callable[[], None] = lambda: None,
        on_begin: Callable[[], None] = lambda: None,
        on_wait: Callable[[], None] = lambda: None,
        on_average: Callable[[], None] = lambda: None,
    ) -> None:
        self._parameters = [
            parameter
            for name, parameter in module.named_parameters()
            if parameter.requires_grad and name not in ignored
        ]
        self._has_buffers = any(name not in ignored for name, _ in module.named_buffers())
        needs_averager = communication.takes_averager and groups.size > 1 and self._parameters[0].is_cpu
        group = groups.build_gradient_group() if needs_averager else None
        self._averager = None if group is None else GradientAverager(group, groups.size, groups.transport.timeout_s)
        self._node = node
        communication.averager = self._averager
        self._ddp = build_ddp(_ModelHolder(module, ignored))
        # With `every`, a step sums the gradients of several rounds. The node then keeps zeros in place of no gradient.
        self._keeps_gradients = communication.every > 1
        self._always = always
        self._may_average = may_average
        self._on_use = on_use
        self._on_begin = on_begin
        self._on_wait = on_wait
        self._on_average = on_average
        self.waits_since: float | None = None
        self.has_begun = False
        self._arrived: set[int] = set()  # ids of parameters with a gradient since `_prepare`
        self._is_prepared = False  # DDP expects gradients, and averages them as they come
        self._is_averaged = False  # the parameters' gradients are the average of all ranks
        self._is_in_backward = False
        self._has_seen_forward = False  # since the last backward pass
        self._is_finishing = False  # within the backward pass of zeros that `_average` runs
        self._passes = 0  # of this step so far
        self._expected_passes = 1  # as many as the step before had
        self._unseen_passes = 0  # of this step so far
        self._expected_unseen_passes = 0  # as many as the step before had
        self._counts = RankCounts(groups)
        self._steps = 0
        self._watch = GradientWatch(self._average_before_use)
        self._zeroed: set[int] = set()  # ids of parameters that were given zeros in place of no gradient
        self._others_are_done = False  # some ranks took an early average for the last one of this step
        self.has_edited_average = False
        self._averaged_version = 0  # of the gradients, when they were averaged
        self._has_error_feedback = communication.has_error_feedback
        self._average_count = 0  # of the averages that have been prepared; the same on all ranks
        # Hook the nodes of the autograd graph, as DDP does. A hook on the parameter itself would miss a backward pass
        # if the parameter was frozen after the forward pass. The garbage collector cannot see what these hooks hold.
        self._handles = [
            get_gradient_edge(parameter).node.register_prehook(partial(_pass_on_gradient, ref(self), index))
            for index, parameter in enumerate(self._parameters)
        ]

    def see_forward(self, *, may_be_last: bool) -> None:
        """Count a forward pass, and prepare DDP if the next backward pass is expected to be the last of the step.

        Args:
            may_be_last: False within `no_sync`, where the script says that more passes follow.
        """
        self._check_further_pass()
        if not self._has_seen_forward:
            if self._is_prepared and self._arrived:  # DDP still awaits the parameters that the last pass did not use
                self._average()
            self._has_seen_forward = True
            self._passes += 1
        if may_be_last and not self._is_prepared and (self._always or self._passes >= self._expected_passes):
            self._prepare()

    def _check_further_pass(self) -> None:
        """Raise ConfigError if other ranks would not take part in the average of a further pass of this step."""
        if self._others_are_done:
            raise ConfigError(
                "found gradients that only some ranks read between two backward passes of one step, where ddp must "
                "average them first; read them on every rank, or after the last backward pass"
            )

    def _prepare(self) -> None:
        """Run DDP's forward pass, which makes DDP average the gradients of the next backward pass."""
        self._arrived.clear()
        self._average_count += 1
        self._is_prepared = True
        self._is_averaged = False
        if self._has_buffers:  # which DDP copies from node 0 now
            self._begin()
            self.waits_since = monotonic()
        with torch.enable_grad():
            self._ddp()
        self._end_wait()

    def _begin(self) -> None:
        """Call `on_begin`, once in each step."""
        if not self.has_begun:
            self.has_begun = True
            self._on_begin()

    def _on_gradient(self, index: int) -> None:
        """Record that a parameter gets a gradient, during the backward pass."""
        parameter = self._parameters[index]
        self._check_further_pass()
        self.waits_since = monotonic()
        self._arrived.add(id(parameter))
        if not parameter.requires_grad:
            self._note_missing([parameter])
        elif not self._is_finishing:
            self._zeroed.discard(id(parameter))
        if not self._is_in_backward:
            self._is_in_backward = True
            call_after_backward(self._await_end)
            if self._is_prepared:
                self._begin()

    def _await_end(self) -> None:
        """Queue `_end_backward` behind DDP's own callback, which waits for the other ranks."""
        call_after_backward(self._end_backward)

    def _end_backward(self) -> None:
        """Record whether the backward pass has averaged all gradients; if it has not, watch for their first use."""
        self._end_wait()
        self._is_in_backward = False
        self._has_seen_forward = False
        if self._is_prepared and len(self._arrived) == len(self._parameters):
            self._is_prepared = False
            self._is_averaged = True
        elif not self._is_prepared:
            self._is_averaged = False
        if self._is_averaged:
            self._watch.stop()
            self._averaged_version = self._read_gradient_version()
            self._on_average()
        elif not self._is_finishing and (self._passes or self._may_average()):
            if not self._passes:
                self._unseen_passes += 1
            # Clipping lists the gradients before it uses one, and must not miss those that only other nodes have.
            self._zeroed.update(id(parameter) for parameter in self._parameters if parameter.grad is None)
            self._watch.start(fill_gradients(self._parameters))

    def _average_before_use(self) -> None:
        """Average the gradients now, because the loop is about to use them.

        If this rank averages earlier than expected, it counts itself first. A rank that is not counted has not used
        its gradients, and has taken the average for the last one of its step. It will not join another, so further
        passes are refused.
        """
        self._on_use()
        key = f"{self._steps}/{self._passes or self._unseen_passes}"
        is_last_unseen = not self._passes and self._unseen_passes == self._expected_unseen_passes
        # After the last pass all ranks average, whether they use the gradients or not.
        is_early = not (self._is_prepared or is_last_unseen)
        if is_early:
            self._counts.count_in(key)
        self._average()
        self._others_are_done = is_early and not self._counts.has_all(key)

    def _end_wait(self) -> None:
        """Add the time since `waits_since` to the node's time of waiting."""
        if self.waits_since is not None:
            self._node.waited_s += monotonic() - self.waits_since
            self.waits_since = None
            if self.has_begun:
                self._on_wait()

    def finish(self) -> None:
        """Average the gradients, if the backward passes have not done so for all of them.

        Parameters without a gradient on any node have none afterwards.
        """
        if self._is_averaged and self._read_gradient_version() != self._averaged_version:
            self.has_edited_average = True
        self._average()
        # Zeros that stood in for missing gradients are removed only now: a loop that has seen a gradient, as
        # GradScaler's, expects it to stay while it works on it.
        for parameter in self._parameters:
            if id(parameter) in self._zeroed and not _has_nonzero_gradient(parameter):
                parameter.grad = None
        self._zeroed.clear()
        self._averaged_version = self._read_gradient_version()

    def _read_gradient_version(self) -> int:
        """Return how often the gradients have been written, other than through their `data`."""
        gradients = [parameter.grad for parameter in self._parameters]
        return sum(gradient._version for gradient in gradients if gradient is not None)

    @property
    def has_sent_gradients(self) -> bool:
        """Whether DDP has sent gradients of this step to the other ranks."""
        return self._is_averaged or (self._is_prepared and bool(self._arrived))

    def stop_watching(self) -> None:
        """Let the caller use this rank's own gradients, without causing their average."""
        self._watch.stop()

    def clear_gradients(self) -> None:
        """Drop gradients that no other node has got, so that this node adds nothing to the average."""
        self._watch.stop()
        for parameter in self._parameters:
            parameter.grad = None

    def _average(self) -> None:
        """Complete the average of the gradients, with zeros for the parameters that the last pass left out."""
        self._watch.stop()
        if self._is_averaged:
            return
        if not self._is_prepared:
            self._prepare()
        missing = [parameter for parameter in self._parameters if id(parameter) not in self._arrived]
        self._note_missing(missing)
        self._is_finishing = True
        with self._keep_frozen_still() if self._has_error_feedback else nullcontext():
            _backpropagate_zeros(missing)
        self._is_finishing = False

    def _note_missing(self, parameters: Sequence[Tensor]) -> None:
        """Remember which of the parameters that a pass left out may have no gradient from an earlier pass either."""
        self._zeroed.update(
            id(parameter) for parameter in parameters if self._keeps_gradients or parameter.grad is None
        )

    @contextmanager
    def _keep_frozen_still(self) -> Iterator[None]:
        """Keep an average within the context from giving gradients to parameters that all ranks have frozen.

        Error feedback adds what compression lost in earlier steps, and would so move a frozen parameter. Its gradient
        is cleared only if all ranks have frozen the same parameters, which they find out by counting themselves.
        """
        frozen = {
            index: parameter
            for index, parameter in enumerate(self._parameters)
            if not parameter.requires_grad and not _has_nonzero_gradient(parameter)
        }
        key = f"frozen/{self._average_count}/{hash(tuple(frozen))}"
        if frozen:
            self._counts.count_in(key)
        yield
        # Reading the gradients waits for the average, also on a GPU. All ranks have counted themselves before that.
        moved = [parameter for parameter in frozen.values() if _has_nonzero_gradient(parameter)]
        if moved and self._counts.has_all(key):
            for gradient in fill_gradients(moved):
                gradient.zero_()

    def end_step(self) -> None:
        """Forget the passes of the step that has just been taken."""
        if self._steps == 0 and not self._is_prepared:
            # Ranks agree on new buckets once. DDP would do that in the next forward pass, which a rank that has gone on
            # to `finish_steps` does not run.
            self.waits_since = monotonic()
            rebuild_buckets(self._ddp)
            self._end_wait()
        self._expected_passes = max(self._passes, 1)
        self._passes = 0
        self._expected_unseen_passes = self._unseen_passes
        self._unseen_passes = 0
        self._is_averaged = False
        self.has_begun = False
        self._others_are_done = False
        self._steps += 1

    def close(self) -> None:
        """Remove the hooks from the parameters, and close the group of the gradients."""
        self._watch.stop()
        self._watch = GradientWatch(lambda: None)  # the old one would keep this object alive
        for handle in self._handles:
            handle.remove()
        if self._averager is not None:
            self._averager.close()


def _pass_on_gradient(reference: "ref[DDPReducer]", index: int, _gradients: object) -> None:
    if (reducer := reference()) is not None:
        reducer._on_gradient(index)


def _has_nonzero_gradient(parameter: Tensor) -> bool:
    return parameter.grad is not None and bool(parameter.grad.any())


def _backpropagate_zeros(parameters: Sequence[Tensor]) -> None:
    """Run a backward pass that adds zeros to the gradients of the parameters, also of frozen ones."""
    frozen = [parameter for parameter in parameters if not parameter.requires_grad]
    with torch.inference_mode(False), torch.enable_grad():
        for parameter in frozen:
            parameter.requires_grad_(True)
        try:
            zeros = torch.stack([(parameter * 0).sum() for parameter in parameters])
            zeros.sum().backward()  # type: ignore[no-untyped-call]
        finally:
            for parameter in frozen:
                parameter.requires_grad_(False)
