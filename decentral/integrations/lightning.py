"""A strategy that makes the Trainer of PyTorch Lightning train by gossip.

Lightning calls the methods of `GossipStrategy` at fixed points of its loops. The merged model is the average of all
nodes' models. A checkpoint holds the merged model, and each rank saves its own state in a file beside it.
"""

import os
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

try:
    from lightning.pytorch.strategies import DDPStrategy
except ModuleNotFoundError:
    from pytorch_lightning.strategies import DDPStrategy

from decentral.errors import ConfigError
from decentral.integrations.loop import api, job
from decentral.integrations.trainers.merged_model import copy_merged_state, hold_merged, read_metrics, use_merged
from decentral.integrations.trainers.node_state import (
    NodeState,
    dump_node_state,
    keep_saved_plan,
    load_node_state,
    name_rank_suffix,
)
from decentral.runtime.launch.nodes.counting import RanksPerNode
from decentral.runtime.launch.process_settings import use_environment


class GossipStrategy(DDPStrategy):  # type: ignore[misc]
    """Trains with `decentral.wrap` in place of DDP; start the script as any other, such as by torchrun.

    The Trainer validates and saves the merged model, and ends with it. Each node keeps its own state beside a
    checkpoint, and the loggers get `decentral.stats`.

    Args:
        ranks_per_node: as for `decentral.init`; a node's ranks average their gradients as DDP does.
        arguments: of `decentral.wrap`, such as algorithm and topology.

    Example:
        >>> from lightning import Trainer
        >>> trainer = Trainer(strategy=GossipStrategy(algorithm="streaming", topology="auto"), devices=4)
    """

    strategy_name = "gossip"

    def __init__(self, *, ranks_per_node: RanksPerNode | None = None, **arguments: Any) -> None:
        super().__init__()
        self._ranks_per_node = ranks_per_node
        self._arguments = arguments
        self._validation = ExitStack()  # holds the merged model while Lightning validates
        self._logged_step = 0
        self._saved: NodeState | None = None  # this rank's part of a loaded checkpoint, until the optimizers load
        self._loaded_path = ""

    def setup_environment(self) -> None:
        self.set_world_ranks()
        # Without another launcher, Lightning starts the ranks itself, and leaves out these variables.
        local_size = os.environ.get("LOCAL_WORLD_SIZE", str(self.num_processes))
        variables = {"RANK": str(self.global_rank), "LOCAL_WORLD_SIZE": local_size}
        with use_environment(variables if "MASTER_ADDR" in os.environ else {}):
            job.ensure_init(self._ranks_per_node)
        if job.survives():
            raise ConfigError(
                "Lightning cannot be combined with `survive`: its loops and callbacks wait for every rank; use "
                "decentral.wrap with a loop of `optimizer.steps`, or the Trainer of transformers"
            )
        super().setup_environment()

    def configure_ddp(self) -> None:
        """Leave the model as it is: `setup_optimizers` wraps it."""

    def setup_optimizers(self, trainer: Any) -> None:
        super().setup_optimizers(trainer)
        with keep_saved_plan(self._arguments, self._saved) as arguments:
            self.optimizers: list[Optimizer] = [
                api.wrap(self.model, optimizer, **arguments)[1] for optimizer in self.optimizers
            ]
        for optimizer in self.optimizers:  # or Lightning would neither unscale nor clip the gradients
            vars(optimizer)["_step_supports_amp_scaling"] = False
        scaler = getattr(self.precision_plugin, "scaler", None)
        if scaler is not None:
            scaler.step = partial(_step_after_overflow_too, scaler)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:  # noqa: ARG002
        trainer = self.lightning_module.trainer
        step = trainer.global_step
        period = trainer.log_every_n_steps
        if period and step // period > self._logged_step // period:
            self._logged_step = step
            for logger in trainer.loggers:
                logger.log_metrics(read_metrics(self.model), step=step - 1)

    def on_validation_start(self) -> None:
        self._validation.enter_context(use_merged(self.model))

    def on_validation_end(self) -> None:
        self._validation.close()

    def on_exception(self, exception: BaseException) -> None:
        self._validation.__exit__(type(exception), exception, exception.__traceback__)  # without waiting for others

    def on_train_end(self) -> None:
        hold_merged(self.model)

    def lightning_module_state_dict(self) -> dict[str, Any]:
        return copy_merged_state(self.lightning_module)

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        if "optimizer_states" in checkpoint:
            node_state = dump_node_state(self.lightning_module, checkpoint["global_step"])
            self.checkpoint_io.save_checkpoint(
                node_state, self._name_node_file(filepath), storage_options=storage_options
            )
        super().save_checkpoint(checkpoint, filepath, storage_options)

    def remove_checkpoint(self, filepath: Any) -> None:
        self.checkpoint_io.remove_checkpoint(self._name_node_file(filepath))
        super().remove_checkpoint(filepath)

    def load_checkpoint(self, checkpoint_path: Any, *positional: Any, **named: Any) -> dict[str, Any]:
        checkpoint: dict[str, Any] = super().load_checkpoint(checkpoint_path, *positional, **named)
        self._saved = None
        self._loaded_path = checkpoint_path
        if self.lightning_module.trainer.state.fn == "fit":
            link = Path(checkpoint_path)  # may be a symbolic link, such as last.ckpt
            with suppress(FileNotFoundError):
                file = self._name_node_file(link.resolve() if link.is_symlink() else checkpoint_path)
                node_state = self.checkpoint_io.load_checkpoint(file)
                self._saved = node_state if node_state["step"] == checkpoint.get("global_step") else None
        return checkpoint

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        super().load_optimizer_state_dict(checkpoint)
        saved = self._saved
        self._saved = None
        load_node_state(self.model, saved, self._loaded_path)

    def _name_node_file(self, checkpoint: Any) -> str:
        """Return the path of this rank's own file beside the checkpoint at the path `checkpoint`."""
        return f"{checkpoint}.node{job.rank()}{name_rank_suffix()}"


def _step_after_overflow_too(scaler: Any, optimizer: Optimizer, **options: Any) -> Any:
    """Replace `GradScaler.step`, so that the optimizer's `step` is called even after an overflow.

    GradScaler would skip that call, and the neighbors would wait for this node's round.
    """
    vars(optimizer)["_step_supports_amp_scaling"] = True
    try:
        return type(scaler).step(scaler, optimizer, **options)
    finally:
        vars(optimizer)["_step_supports_amp_scaling"] = False
