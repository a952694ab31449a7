"""Gossip for the Trainer of Hugging Face's transformers, and for those that extend it, such as trl's SFTTrainer.

While it trains, the Trainer is told that it is not distributed, and only keeps its share of the data. So it makes no
DDP, and none of its collectives, nor those of a subclass. `TokenCount` stands in for the one that its loss needs.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
from accelerate import DistributedType
from torch.optim import Optimizer
from transformers import PrinterCallback, ProgressCallback, TrainerCallback

from decentral.errors import ConfigError
from decentral.integrations.loop import api, job
from decentral.integrations.loop.wrapped_model import WrappedModel
from decentral.integrations.mistakes import entry_point
from decentral.integrations.trainers.job_events import SignalCheckpoint
from decentral.integrations.trainers.merged_model import hold_merged, is_printed, read_metrics, saves_alone, use_merged
from decentral.integrations.trainers.node_state import (
    NodeState,
    check_same_step,
    keep_saved_plan,
    load_node_state,
    read_node_state,
    write_node_state,
)
from decentral.integrations.trainers.own_pace import OwnPace
from decentral.integrations.trainers.prepared_models import guard_prepared_models
from decentral.integrations.trainers.sharding import shard_within_node, take_over_fsdp
from decentral.integrations.trainers.shuffles import read_own_batches
from decentral.integrations.trainers.token_count import TokenCount
from decentral.integrations.trainers.trl_trainers import check_independent_steps
from decentral.integrations.trainers.whole_states import accept_whole_state, has_shards, use_whole_state
from decentral.patches.accelerate_state import use_state
from decentral.patches.trainer_methods import get_method, run_within, wrap_method
from decentral.runtime.launch.nodes.counting import RanksPerNode


@entry_point()
def wrap_trainer(trainer: Any, *, ranks_per_node: RanksPerNode | None = None, **arguments: Any) -> None:
    """Make a Hugging Face `Trainer` train with `decentral.wrap` in place of DDP.

    Call it on every rank, before `trainer.train()`. The Trainer then evaluates and saves the averaged model, and holds
    that model when training ends. Its checkpoints also contain each node's own state, and its logs include
    `decentral.stats`.

    Args:
        trainer: a `Trainer` that has not started training.
        ranks_per_node: see `decentral.init`. A node's ranks hold shards if the Trainer's arguments set `fsdp`.
        arguments: keyword arguments for `decentral.wrap`, such as `algorithm` and `topology`.

    Raises:
        ConfigError: if the Trainer makes its ranks depend on each other in every step, through its settings or by
            design, as trl's `GRPOTrainer` does.

    Example:
        >>> from transformers import Trainer, TrainingArguments
        >>> trainer = Trainer(model=model, args=TrainingArguments("trained"))
        >>> wrap_trainer(trainer, algorithm="streaming", topology="auto")
    """
    job.ensure_init(ranks_per_node)
    if job.get_session().world.job.size > 1:
        check_independent_steps(trainer)
    if trainer.is_deepspeed_enabled:
        raise ConfigError("found a Trainer with DeepSpeed, which shards one model over all ranks; use FSDP2 instead")
    if any(isinstance(callback, _Gossip) for callback in trainer.callback_handler.callbacks):
        raise ConfigError("this Trainer is wrapped already; call wrap_trainer once")
    read_own_batches(trainer.accelerator)
    take_over_fsdp(trainer.accelerator)
    guard_prepared_models(
        trainer.accelerator, "create its optimizer in the Trainer's create_optimizer, or pass both to decentral.wrap"
    )
    trainer.is_fsdp_enabled = False
    trainer.accelerator.no_sync = lambda model: getattr(model, "no_sync", nullcontext)()
    trainer.callback_handler.callbacks.insert(0, _Gossip(trainer, arguments))


@contextmanager
def _count_own_tokens(args: Any) -> Iterator[None]:
    """Keep the Trainer from multiplying a loss by the number of ranks, where it has only this rank's count."""
    setting = args.average_tokens_across_devices
    args.average_tokens_across_devices = False
    try:
        yield
    finally:
        args.average_tokens_across_devices = setting


class _Gossip(TrainerCallback):  # type: ignore[misc]
    """Makes one Trainer gossip: as its first callback, and by contexts and wrappers around the Trainer's methods."""

    def __init__(self, trainer: Any, arguments: Mapping[str, Any]) -> None:
        self._trainer = trainer
        self._arguments = arguments
        self._distributed_type = trainer.accelerator.distributed_type
        self._survives = job.survives()
        self._has_wrapped = False
        self._saved: NodeState | None = None
        self._has_loaded_node_state = False
        self._is_checkpointing = False
        self._tokens: TokenCount | None = None
        contexts: dict[str, Callable[..., AbstractContextManager[None]]] = {
            "_load_from_checkpoint": self._read_checkpoint,
            "create_optimizer": self._wrap_optimizer,
            "_load_optimizer_and_scheduler": self._resume,
            "log": self._add_metrics,
            "_maybe_log_save_evaluate": self._merge_once,
            "evaluate": self._evaluate,
            "predict": self._evaluate,
            "get_eval_dataloader": self._load_for_evaluation,
            "get_test_dataloader": self._load_for_evaluation,
            "save_model": self._save_model,
            "_save_optimizer_and_scheduler": self._save_optimizer,
            "_save_checkpoint": self._save_checkpoint,
            "_load_best_model": self._load_best,
        }
        for name, context in contexts.items():
            run_within(trainer, name, context)
        wrap_method(trainer, "train", self._train)
        wrap_method(trainer, "get_batch_samples", self._count_all_tokens)
        self._pace = OwnPace(trainer)
        callbacks = trainer.callback_handler.callbacks
        for place, callback in enumerate(callbacks):
            if getattr(callback, "jit_manager", None) is not None:
                callbacks[place] = SignalCheckpoint(callback, lambda: self._wrapped)
            elif type(callback) in (PrinterCallback, ProgressCallback):
                wrap_method(callback, "on_log", _print_briefly)

    @property
    def _wrapped(self) -> WrappedModel | None:
        return next(iter(api.list_wrapped(self._trainer.model)), None)

    @property
    def _optimizer(self) -> Optimizer | None:
        return None if (wrapped := self._wrapped) is None else wrapped.optimizer

    def _train(self, train: Any, *positional: Any, **named: Any) -> Any:
        trainer = self._trainer
        if self._has_wrapped and (wrapped := self._wrapped) is not None:
            api.unwrap(trainer.model)
            trainer.optimizer = None if trainer.optimizer is None else wrapped.optimizer.inner
        try:
            with use_state(distributed_type=DistributedType.NO):
                output = train(*positional, **named)
            return output._replace(training_loss=output.metrics["train_loss"])  # as `_add_metrics` has corrected it
        finally:
            self._pace.end()

    def _count_all_tokens(self, take: Any, *positional: Any, **named: Any) -> tuple[Any, Any]:
        """Return a step's batches, and the tokens of all ranks; the Trainer multiplies its loss by their number."""
        batches, count = take(*positional, **named)
        if count is None or self._tokens is None:
            return batches, count
        total = self._tokens.compute_mean(float(count)) * self._trainer.accelerator.num_processes
        return batches, torch.tensor(total, dtype=torch.float32, device=self._trainer.args.device)

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        if self._pace.is_idle:
            self._trainer.accelerator.sync_gradients = False  # so the optimizer takes no step

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        self._trainer.accelerator.sync_gradients = True  # all accelerators of the process share it

    def _read_checkpoint(self, resume_from_checkpoint: str, *_: Any, **__: Any) -> AbstractContextManager[None]:
        self._saved = read_node_state(Path(resume_from_checkpoint))
        return accept_whole_state(self._trainer.model)

    @contextmanager
    def _wrap_optimizer(self, *_: Any, **__: Any) -> Iterator[None]:
        trainer = self._trainer
        shard_within_node(trainer.accelerator, trainer.model)
        yield
        if self._wrapped is None:
            with keep_saved_plan(self._arguments, self._saved) as arguments:
                trainer.optimizer = api.wrap(trainer.model, trainer.optimizer, **arguments)[1]
            self._has_wrapped = True
            if self._survives and trainer.accelerator.scaler is not None:
                trainer.optimizer.register_state(scaler=trainer.accelerator.scaler)

    @contextmanager
    def _resume(self, checkpoint: str | None) -> Iterator[None]:
        # With several ranks the Trainer loads the whole optimizer to its device. Only shards fit on a GPU, and
        # transformers 5.12 names the CPU "cpu:0", which torch refuses.
        loads_to_cpu = self._trainer.args.device.type == "cpu" or has_shards(self._trainer.model)
        with (
            use_state(num_processes=1) if loads_to_cpu else nullcontext(),
            accept_whole_state(self._trainer.model, self._optimizer),
        ):
            yield
        self._load_node_state(checkpoint)

    def _load_node_state(self, checkpoint: str | None) -> None:
        """Load this node's own state, if all nodes can. All ranks call it once a training, even with no checkpoint."""
        is_loaded = load_node_state(self._trainer.model, self._saved, checkpoint)
        if not is_loaded and self._saved is not None and self._saved["rounds"] and (wrapped := self._wrapped):
            wrapped.optimizer.epochs.load_position(self._saved["rounds"][0]["algorithm"].get("data"))
        world = job.get_session().world
        if not is_loaded and checkpoint is not None and not world.is_first and not world.returns:
            # `wrap` has given the model node 0's weights, which may be older than those of this node's checkpoint.
            get_method(self._trainer, "_load_from_checkpoint")(checkpoint)
        self._saved = None
        self._has_loaded_node_state = True

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:  # noqa: ARG002
        self._tokens = None
        wrapped = self._wrapped
        if not self._has_loaded_node_state:  # later releases of transformers load nothing without a checkpoint
            self._load_node_state(None)
        self._has_loaded_node_state = False
        if wrapped is not None and args.average_tokens_across_devices and wrapped.world.job.size > 1:
            self._tokens = TokenCount(wrapped)
        self._pace.begin(wrapped, state)
        if wrapped is not None and self._pace.steps is None:
            check_same_step(wrapped, state.global_step)

    def _add_metrics(self, logs: dict[str, float], *_: Any, **__: Any) -> AbstractContextManager[None]:
        if "loss" in logs or "train_loss" in logs:
            if self._pace.steps is not None:
                self._pace.steps.correct_losses(logs)
            logs.update(read_metrics(self._trainer.model))
        return nullcontext()

    def _merge_once(self, *_: Any, **__: Any) -> AbstractContextManager[None]:
        """Merge the nodes' models once for both the evaluation and the save that may follow a step."""
        control = self._trainer.control
        return self._merge() if control.should_evaluate or control.should_save else nullcontext()

    def _merge(self) -> AbstractContextManager[None]:
        """Return a context with the merged model; with the node's own, if the other ranks cannot join."""
        if self._pace.is_apart:
            return nullcontext()
        self._leave_training_mode()
        return use_merged(self._trainer.model)

    def _leave_training_mode(self) -> None:
        """Call a schedule-free optimizer's `eval`, which moves the parameters, while they are still the node's own."""
        if (wrapped := self._wrapped) is not None and callable(leave := getattr(wrapped.optimizer, "eval", None)):
            leave()

    @contextmanager
    def _evaluate(self, *_: Any, **__: Any) -> Iterator[None]:
        """Context that evaluates the merged model. Ranks divide the samples, unless they may die or are apart."""
        shard_within_node(self._trainer.accelerator, self._trainer.model)
        with (
            self._merge(),
            use_state(distributed_type=DistributedType.NO if self._evaluates_alone else self._distributed_type),
            _count_own_tokens(self._trainer.args) if self._evaluates_alone else nullcontext(),
        ):
            yield

    def _load_for_evaluation(self, *_: Any, **__: Any) -> AbstractContextManager[None]:
        return use_state(num_processes=1, process_index=0) if self._evaluates_alone else nullcontext()

    @property
    def _evaluates_alone(self) -> bool:
        return self._survives or self._pace.is_apart

    @contextmanager
    def _save(self) -> Iterator[None]:
        with ExitStack() as stack:
            if self._is_checkpointing or self._pace.is_apart or not saves_alone(self._trainer.model, "save_model"):
                stack.enter_context(self._merge())
            if self._survives and (wrapped := self._wrapped) is not None:  # the first living node writes for all
                index = 0 if self._is_writer(wrapped) else max(wrapped.world.job.rank, 1)
                stack.enter_context(use_state(distributed_type=DistributedType.NO, process_index=index))
            for module in self._trainer.model.modules():  # or `save_pretrained` writes no weights but on rank 0
                if hasattr(module, "should_save_on_this_rank"):
                    vars(module)["should_save_on_this_rank"] = bool
                    stack.callback(vars(module).pop, "should_save_on_this_rank", None)
            yield

    def _is_writer(self, wrapped: WrappedModel) -> bool:
        """Return whether this rank writes the files of the present save.

        A minority of the nodes writes checkpoints too, since all other hosts may be gone for good; but no final model.
        """
        health = wrapped.driver.health
        world = wrapped.world
        is_first = health is not None and health.companions[:1] == (world.rank,) and world.ranks.is_first
        return job.should_save() or (self._is_checkpointing and is_first)

    @contextmanager
    def _save_model(self, *_: Any, **__: Any) -> Iterator[None]:
        with self._save(), use_whole_state(self._trainer.model):
            yield

    def _save_optimizer(self, *_: Any, **__: Any) -> AbstractContextManager[None]:
        return use_whole_state(self._trainer.model, self._optimizer)

    @contextmanager
    def _save_checkpoint(self, model: Any, trial: Any, *_: Any, **__: Any) -> Iterator[None]:  # noqa: ARG002
        trainer = self._trainer
        step = self._trainer.state.global_step
        self._is_checkpointing = True
        try:
            with self._save():
                if not trainer.args.save_only_model:
                    output_folder = get_method(trainer, "_get_output_dir")(trial)
                    write_node_state(trainer.model, step, Path(output_folder, f"checkpoint-{step}"))
                yield
        finally:
            self._is_checkpointing = False

    def _load_best(self) -> AbstractContextManager[None]:
        self.on_train_end()
        return accept_whole_state(self._trainer.model)

    def on_train_end(self, *_: Any, **__: Any) -> None:
        if self._pace.steps is not None:
            self._pace.steps.close()
        self._leave_training_mode()
        hold_merged(self._trainer.model)


def _print_briefly(on_log: Callable[..., None], *positional: Any, logs: dict[str, Any], **named: Any) -> None:
    on_log(*positional, logs={name: value for name, value in logs.items() if is_printed(name)}, **named)
