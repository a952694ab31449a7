"""A strategy that makes a loop with Lightning's Fabric train by gossip."""

from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from typing import Any

from torch import nn
from torch.optim import Optimizer

try:
    from lightning.fabric.strategies import DDPStrategy
except ModuleNotFoundError:
    from lightning_fabric.strategies import DDPStrategy

from decentral.errors import ConfigError
from decentral.integrations.loop import api, job
from decentral.integrations.trainers.merged_model import copy_merged_state, use_merged
from decentral.integrations.trainers.node_state import dump_node_state, load_node_state
from decentral.integrations.trainers.prepared_models import PreparedModels
from decentral.integrations.trainers.strategies import allow_unscaling, join_job, name_node_file
from decentral.runtime.launch.nodes.counting import RanksPerNode
from decentral.runtime.replica.joint_model import find_owners, join_models


class GossipStrategy(DDPStrategy):  # type: ignore[misc]
    """A Fabric strategy that makes `fabric.setup` use `decentral.wrap` in place of DDP.

    `fabric.save` writes the averaged model. If the saved state includes an optimizer, each node also writes its own
    state next to the checkpoint, and `fabric.load` reads it. Run evaluation within `decentral.evaluate_averaged`.

    Args:
        ranks_per_node: see `decentral.init`.
        arguments: keyword arguments for `decentral.wrap`, such as `algorithm` and `topology`.

    Example:
        >>> from lightning import Fabric
        >>> fabric = Fabric(strategy=GossipStrategy(algorithm="streaming", topology="auto"), devices=4)
    """

    def __init__(self, *, ranks_per_node: RanksPerNode | None = None, **arguments: Any) -> None:
        super().__init__()
        self._ranks_per_node = ranks_per_node
        self._arguments = arguments
        self._prepared = PreparedModels(
            "pass its optimizer to fabric.setup too, and step the optimizer that it returns"
        )
        self._backward_sync_control = _SyncControl()

    def setup_environment(self) -> None:
        self._set_world_ranks()
        join_job(self, self._ranks_per_node)
        job.get_session().failures.rule_out_survival(
            "found Fabric with `survive`, but its checkpoints wait for every rank; use Lightning's Trainer, "
            "or decentral.wrap with a loop of `optimizer.steps`"
        )
        super().setup_environment()

    def setup_module(self, module: nn.Module) -> nn.Module:
        """Return the model unchanged; `setup_optimizer` wraps it."""
        self._prepared.add(module)
        return module

    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        if not (owners := find_owners(optimizer, self._prepared.list_models())):
            raise ConfigError("found an optimizer whose model is not set up; pass both to fabric.setup together")
        wrapped = api.wrap(join_models(owners), optimizer, **self._arguments)[1]
        allow_unscaling(wrapped, self.precision)
        return wrapped

    def get_module_state_dict(self, module: nn.Module) -> dict[str, Any]:
        return copy_merged_state(module)

    def save_checkpoint(self, path: Any, state: dict[str, Any], *positional: Any, **named: Any) -> None:
        models = _list_trained(state)
        with ExitStack() as stack:
            for model in models:
                stack.enter_context(use_merged(model))
            if models:
                nodes = {"models": [dump_node_state(model, 0) for model in models]}
                self.checkpoint_io.save_checkpoint(nodes, name_node_file(path))
            else:  # that of an earlier checkpoint would be loaded in place of this one
                self.checkpoint_io.remove_checkpoint(name_node_file(path))
            super().save_checkpoint(path, state, *positional, **named)

    def load_checkpoint(self, path: Any, state: Any = None, *positional: Any, **named: Any) -> dict[str, Any]:
        models = _list_trained(state) if isinstance(state, Mapping) else []
        for wrapped in (wrapped for model in models for wrapped in api.list_wrapped(model)):
            wrapped.watcher.drain()  # or messages in flight would change the loaded weights
        remainder: dict[str, Any] = super().load_checkpoint(path, state, *positional, **named)
        saved: list[Any] = []
        with suppress(FileNotFoundError):
            saved = self.checkpoint_io.load_checkpoint(name_node_file(path))["models"] if models else []
        for number, model in enumerate(models):
            load_node_state(model, saved[number] if len(saved) == len(models) else None, path)
        return remainder


class _SyncControl:
    """What `fabric.no_backward_sync` uses."""

    def no_backward_sync(self, module: nn.Module, enabled: bool) -> AbstractContextManager[Any]:
        """Return the module's `no_sync`, if it is enabled and the module has one."""
        return getattr(module, "no_sync", nullcontext)() if enabled else nullcontext()


def _list_trained(state: Mapping[str, Any]) -> list[nn.Module]:
    """Return the wrapped modules of which a state has both a model and the optimizer."""
    models = [value for value in state.values() if isinstance(value, nn.Module)]
    wraps = [wrapped for model in models for wrapped in api.list_wrapped(model)]
    saved = {id(value) for value in state.values()}
    return [*dict.fromkeys(wrapped.model.module for wrapped in wraps if id(wrapped.optimizer) in saved)]
