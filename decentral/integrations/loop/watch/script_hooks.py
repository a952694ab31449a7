"""The hooks on a wrapped module and its optimizer. They tell the `Watcher` of forward passes and of loads."""

import warnings
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import nn

from decentral.errors import find_stack_level
from decentral.integrations.loop.arguments.data_parallel import check_not_private, check_not_within_ddp
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.optimizers.inner_optimizers import find_base_optimizer
from decentral.integrations.loop.state.checkpoint_planners import extend_planners
from decentral.integrations.loop.watch.batch_sizes import BatchSizeCheck
from decentral.integrations.loop.watch.first_backward import FirstBackward
from decentral.integrations.loop.watch.lone_parameters import LoneParameters
from decentral.integrations.loop.watch.step_guard import StepGuard
from decentral.integrations.loop.watch.unused_gradients import UnusedGradients
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.interface.optimizer_state import match_state_strides
from decentral.patches.backward_pass import is_in_backward, will_be_recomputed
from decentral.patches.checkpoint_callers import is_creating_optimizer_state
from decentral.patches.module_hooks import ModuleHooks, NoSync, add_join_refusal
from decentral.runtime.transport.gpu.devices import is_capturing_graph


class _Removable(Protocol):
    def remove(self) -> None: ...


class ScriptHooks:
    """Sets the hooks of one wrapped model, until `remove` is called. The module keeps its class and its names.

    Args:
        description: of the method, for messages.
        lone: warns of the module's parameters that nodes do not exchange.
        before_training: called before a forward pass in training and before a step, while the replica is suspended.
    """

    def __init__(
        self,
        watcher: Watcher,
        optimizer: GossipOptimizer,
        description: str,
        lone: LoneParameters,
        before_training: Callable[[], None],
    ) -> None:
        replica = watcher.replica
        model = replica.model
        self._watcher = watcher
        self._replica = replica
        self._module = model.module
        self._optimizer = optimizer
        self._description = description
        self._lone = lone
        self._before_training = before_training
        self._has_neighbors = replica.node.peer.nodes > 1
        self._has_begun = False
        self._was_optimizer_read = False
        self._loaded: set[str] = set()  # "optimizer" and "algorithm", if loaded since the last round
        self._no_sync = NoSync.give_to(model.module)
        add_join_refusal(model.module)
        self._first_backward = FirstBackward(model.parameters)
        inner = find_base_optimizer(optimizer.inner)
        self._handles: list[_Removable] = [
            self._first_backward,
            optimizer.register_step_pre_hook(self._on_step),
            *(ModuleHooks(owner, self._on_forward, self._on_save, self._on_load) for owner in model.owners),
            inner.register_state_dict_pre_hook(self._on_optimizer_read),
            inner.register_load_state_dict_post_hook(match_state_strides),  # a saved state has its own run's strides
            inner.register_load_state_dict_post_hook(self._on_optimizer_loaded),
            StepGuard(model, optimizer, lone),
        ]
        if self._has_neighbors and not replica.is_plain:
            self._handles.insert(0, BatchSizeCheck(watcher))
        if self._has_neighbors and model.parameters:
            self._handles.insert(0, UnusedGradients(model.module, model.parameters[-1]))

    def remove(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()

    @property
    def has_seen_backward(self) -> bool:
        """Whether the model has had a backward pass."""
        return self._first_backward.has_run

    def _on_forward(self) -> None:
        """Begin the next round at the first forward pass in training after the last round."""
        replica = self._replica
        if not self._module.training:
            return
        if replica.is_suspended and torch.is_grad_enabled():
            self._before_training()
        if replica.is_suspended or is_capturing_graph():
            return
        check_not_within_ddp(replica.model)
        self._watcher.is_in_no_sync = self._no_sync.is_entered
        if not replica.is_running and (torch.is_grad_enabled() or will_be_recomputed()):
            self._begin_round()
        if replica.is_running and torch.is_grad_enabled():
            self._watcher.see_forward()

    def _begin_round(self) -> None:
        self._check_script()
        if is_in_backward():
            self._watcher.begin_late("backward pass")
        else:
            self._watcher.begin()

    def _on_step(self, *_: Any) -> None:
        if not self._optimizer.state and is_creating_optimizer_state():  # which is no step of the training
            return
        if self._replica.is_suspended:  # with a closure, the step comes before the forward pass
            self._before_training()
        self._check_script()  # no forward pass begins the rounds of `optimizer.steps`, or those of compiled code
        self._lone.see_wrapped_step()

    def _check_script(self) -> None:
        """Check what the script has done between `wrap` and its training, such as loading only a part of the state."""
        replica = self._replica
        if self._loaded == {"optimizer"} and replica.has_memory and replica.round == 0 and self._has_neighbors:
            warnings.warn(
                f"the optimizer's state was loaded, but not the state of {self._description}, so the algorithm "
                "restarts; load its state with decentral.load_state_dict",
                stacklevel=find_stack_level(),
            )
        self._loaded.clear()
        if not self._has_begun:
            self._has_begun = True
            if self._has_neighbors and self._sends_gradients():
                check_not_private(replica.model.parameters, self._description)

    def _sends_gradients(self) -> bool:
        """Return whether the loop's gradient may reach other nodes without the optimizer's step."""
        replica = self._replica
        if replica.is_plain:
            return replica.has_one_model
        return replica.algorithm.reads_gradient or replica.algorithm.stepping_method.replaces_optimizer

    def _on_save(self) -> None:
        if self._has_neighbors:  # the script may import torch.distributed.checkpoint only now
            extend_planners()

    def _on_load(self, module: nn.Module) -> None:
        self._watcher.loads.see_load(module)

    def _on_optimizer_read(self, *_: Any) -> None:
        self._was_optimizer_read = True

    def _on_optimizer_loaded(self, *_: Any) -> None:
        if self._optimizer.state or not self._was_optimizer_read:  # accelerate reads a new one's state, and loads it
            self._loaded.add("optimizer")

    def see_state_loaded(self) -> None:
        """Note that the script has loaded the method's state."""
        self._loaded.add("algorithm")

    def accept_partial_load(self) -> None:
        """Do not warn that the optimizer's state was loaded without the method's; the caller has told the reason."""
        self._loaded.clear()
