"""A strategy that makes the Trainer of PyTorch Lightning train by gossip.

Lightning calls the methods of `GossipStrategy` at fixed points of its loops. The merged model is the average of all
nodes' models. A checkpoint holds the merged model, and each rank saves its own state in a file beside it.
"""

import os
from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Any, cast

from torch.optim import Optimizer

try:
    from lightning.pytorch.callbacks import BaseFinetuning
    from lightning.pytorch.strategies import DDPStrategy
except ModuleNotFoundError:
    from pytorch_lightning.callbacks import BaseFinetuning
    from pytorch_lightning.strategies import DDPStrategy

from decentral.errors import ConfigError
from decentral.integrations.loop import api, job
from decentral.integrations.trainers.lightning_progress import TrainerProgress
from decentral.integrations.trainers.merged_model import copy_merged_state, hold_merged, read_metrics, use_merged
from decentral.integrations.trainers.node_state import (
    NodeState,
    dump_node_state,
    keep_saved_plan,
    load_node_state,
)
from decentral.integrations.trainers.strategies import (
    allow_unscaling,
    join_job,
    name_node_file,
    refuse_surviving_gossip,
)
from decentral.runtime.launch.nodes.counting import RanksPerNode

_EVALUATING = "sanity_check", "validate", "test"


class GossipStrategy(DDPStrategy):  # type: ignore[misc]
    """A Lightning strategy that trains with `decentral.wrap` in place of DDP.

    The Trainer validates and saves the averaged model, and holds that model when training ends. Each node also writes
    its own state next to a checkpoint, and the loggers receive `decentral.stats`.

    With `survive`, which needs `tree-allreduce` here, no hook waits for all ranks: each validates on all samples, and
    `sync_dist` changes nothing.

    Args:
        ranks_per_node: see `decentral.init`.
        arguments: keyword arguments for `decentral.wrap`, such as `algorithm` and `topology`.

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
        self._survives = False
        self._progress: TrainerProgress | None = None

    def setup_environment(self) -> None:
        self.set_world_ranks()
        join_job(self, self._ranks_per_node)
        self._survives = job.survives()
        super().setup_environment()

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        is_alone = self._survives and self.lightning_module.trainer.state.stage in _EVALUATING
        return {"num_replicas": 1, "rank": 0} if is_alone else dict(super().distributed_sampler_kwargs)

    def barrier(self, *positional: Any, **named: Any) -> None:
        if not self._survives:
            super().barrier(*positional, **named)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        return obj if self._survives else super().broadcast(obj, src)

    def reduce(self, tensor: Any, *positional: Any, **named: Any) -> Any:
        return tensor if self._survives else super().reduce(tensor, *positional, **named)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        return decision if self._survives else bool(super().reduce_boolean_decision(decision, all))

    def block_backward_sync(self) -> AbstractContextManager[None]:
        return cast(AbstractContextManager[None], self.model.no_sync()) if self._survives else nullcontext()

    def configure_ddp(self) -> None:
        """Leave the model unchanged; `setup_optimizers` wraps it."""

    def setup_optimizers(self, trainer: Any) -> None:
        for callback in trainer.callbacks:
            if isinstance(callback, BaseFinetuning):
                raise ConfigError(
                    f"found {type(callback).__name__}, which unfreezes layers during training, but nodes exchange a "
                    "fixed set of parameters; unfreeze the layers between two calls of `fit`"
                )
        super().setup_optimizers(trainer)
        with keep_saved_plan(self._arguments, self._saved) as arguments:
            self.optimizers: list[Optimizer] = [
                api.wrap(self.model, optimizer, **arguments)[1] for optimizer in self.optimizers
            ]
        for optimizer in self.optimizers:
            allow_unscaling(optimizer, self.precision_plugin)
        refuse_surviving_gossip(self.model, "Lightning")
        if self._survives:
            self._progress = TrainerProgress(trainer, api.list_wrapped(self.model)[0])

    def on_train_start(self) -> None:
        if self._progress is not None:
            self._progress.begin_training()

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:  # noqa: ARG002
        if self._progress is not None:
            self._progress.begin_batch()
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

    def teardown(self) -> None:
        """Tear down, but keep `WORLD_SIZE`, which Lightning removes, if the user has set the launcher's variables."""
        kept = {name: os.environ[name] for name in ("RANK", "WORLD_SIZE") if name in os.environ}
        super().teardown()
        if "RANK" in kept:
            os.environ.update(kept)

    def lightning_module_state_dict(self) -> dict[str, Any]:
        return copy_merged_state(self.lightning_module)

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        if "optimizer_states" in checkpoint:
            node_state = dump_node_state(self.lightning_module, checkpoint["global_step"])
            self.checkpoint_io.save_checkpoint(node_state, name_node_file(filepath), storage_options=storage_options)
        if job.should_save():
            self.checkpoint_io.save_checkpoint(checkpoint, filepath, storage_options=storage_options)

    def remove_checkpoint(self, filepath: Any) -> None:
        self.checkpoint_io.remove_checkpoint(name_node_file(filepath))
        if job.should_save():
            self.checkpoint_io.remove_checkpoint(filepath)

    def load_checkpoint(self, checkpoint_path: Any, *positional: Any, **named: Any) -> dict[str, Any]:
        checkpoint: dict[str, Any] = super().load_checkpoint(checkpoint_path, *positional, **named)
        self._saved = None
        self._loaded_path = checkpoint_path
        if self.lightning_module.trainer.state.fn == "fit":
            link = Path(checkpoint_path)  # may be a symbolic link, such as last.ckpt
            with suppress(FileNotFoundError):
                file = name_node_file(link.resolve() if link.is_symlink() else checkpoint_path)
                node_state = self.checkpoint_io.load_checkpoint(file)
                self._saved = node_state if node_state["step"] == checkpoint.get("global_step") else None
        return checkpoint

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        super().load_optimizer_state_dict(checkpoint)
        saved = self._saved
        self._saved = None
        load_node_state(self.model, saved, self._loaded_path)
