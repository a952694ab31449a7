"""Gossip for loops that use Hugging Face's accelerate."""

import warnings
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from accelerate import DistributedType
from safetensors.torch import load_file
from torch import nn
from torch.optim import Optimizer

from decentral.errors import ConfigError, Notice, find_stack_level
from decentral.integrations.loop import api, job
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.optimizers.inner_optimizers import list_nested_optimizers
from decentral.integrations.mistakes import entry_point
from decentral.integrations.trainers.merged_model import copy_merged_state, read_metrics, saves_alone, use_merged
from decentral.integrations.trainers.node_state import (
    load_node_state,
    read_node_state,
    remove_node_states,
    write_node_state,
)
from decentral.integrations.trainers.prepared_models import guard_prepared_models
from decentral.integrations.trainers.sharding import shard_within_node, take_over_fsdp
from decentral.integrations.trainers.shuffles import read_own_batches, share_generator
from decentral.integrations.trainers.strategies import refuse_surviving_gossip
from decentral.integrations.trainers.whole_states import accept_whole_state, has_shards, use_whole_state
from decentral.patches.accelerate_state import list_prepared_loaders, list_prepared_models, use_state
from decentral.patches.trainer_methods import run_within, wrap_method
from decentral.runtime.launch.nodes.counting import RanksPerNode
from decentral.runtime.replica.joint_model import find_owners, join_models


@entry_point()
def wrap_accelerator(accelerator: Any, *, ranks_per_node: RanksPerNode | None = None, **arguments: Any) -> None:
    """Make `accelerator.prepare` use `decentral.wrap` in place of DDP.

    Call it on every rank, before `prepare`. It changes these calls of the accelerator:

    - `save_model`, `get_state_dict` and `save_state` use the averaged model. If only the main process calls them, they
      use that node's own model.
    - `save_state` and `load_state` also save and load each node's own state.
    - `log` adds `decentral.stats`.
    - Ranks agree on a loader's shuffles when they prepare it, instead of at the start of each epoch.

    `survive` needs `tree-allreduce` and a loop of `optimizer.steps` or `optimizer.epoch`. The first living node then
    saves, and `wait_for_everyone` waits for the living nodes.

    Args:
        accelerator: an `Accelerator` that has not prepared a model yet.
        ranks_per_node: see `decentral.init`. A node's ranks hold shards if the accelerator has an `fsdp_plugin`.
        arguments: keyword arguments for `decentral.wrap`, such as `algorithm` and `topology`.

    Raises:
        ConfigError: if the accelerator does not see the job's other ranks, or its settings make the ranks depend on
            each other.

    Example:
        >>> from accelerate import Accelerator
        >>> wrap_accelerator(accelerator := Accelerator(), algorithm="streaming", topology="auto")
        >>> model, optimizer = accelerator.prepare(model, optimizer)
    """
    job.ensure_init(ranks_per_node)
    if (kind := accelerator.distributed_type.value) in ("DEEPSPEED", "MEGATRON_LM"):
        raise ConfigError(
            f"found an accelerator with {kind}, which shards one model over all ranks; remove that setting"
        )
    if accelerator.num_processes == 1 and (ranks := job.get_session().world.job.size) > 1:
        raise ConfigError(
            f"found an accelerator of one process in a job of {ranks} ranks, which would all get the same "
            "batches; without GPUs, accelerate needs Accelerator(cpu=True)"
        )
    read_own_batches(accelerator)
    take_over_fsdp(accelerator)
    _Gossip(accelerator, arguments)


class _Gossip:
    """Replaces the methods by which one accelerator prepares, logs, saves and loads."""

    def __init__(self, accelerator: Any, arguments: Mapping[str, Any]) -> None:
        self._accelerator = accelerator
        self._arguments = arguments
        self._folder = Path()
        self._saving = ExitStack()  # the contexts of a `save_state`
        self._is_saving_alone = False
        wrap_method(accelerator, "prepare", self._prepare)
        accelerator.prepare_model = partial(accelerator.prepare_model, evaluation_mode=True)  # which makes no DDP
        guard_prepared_models(
            accelerator, "pass its optimizer to accelerator.prepare too, and step the optimizer that it returns"
        )
        wrap_method(accelerator, "prepare_optimizer", self._prepare_optimizer)
        wrap_method(accelerator, "prepare_data_loader", self._prepare_loader)
        for loader in list_prepared_loaders(accelerator):
            share_generator(loader)
        accelerator.get_state_dict = self._copy_state
        wrap_method(accelerator, "log", self._log)
        accelerator.register_save_state_pre_hook(self._write_nodes)
        accelerator.register_load_state_pre_hook(self._see_load)
        run_within(accelerator, "save_state", self._merge)
        run_within(accelerator, "load_state", self._load_nodes)
        wrap_method(accelerator, "load_state", self._load_state)
        if job.survives():
            accelerator.wait_for_everyone = self._wait_for_living
            for name in ("save_state", "save_model"):
                run_within(accelerator, name, _save_on_first_living)

    def _wait_for_living(self) -> None:
        for model, _name in self._list_models()[:1]:
            api.list_wrapped(model)[0].is_called_by_all("accelerator.wait_for_everyone")

    def _prepare(self, prepare: Any, *given: Any, **options: Any) -> Any:
        """Wrap the optimizers among the arguments of `accelerator.prepare`, which then prepares all as usual."""
        models = [item for item in given if isinstance(item, nn.Module)] + list_prepared_models(self._accelerator)
        items = [self._wrap(item, models) if isinstance(item, Optimizer) else item for item in given]
        return prepare(*items, **options)

    def _prepare_optimizer(self, prepare: Any, optimizer: Optimizer, *positional: Any, **named: Any) -> Any:
        """Wrap an optimizer that the script gives `accelerator.prepare_optimizer` itself."""
        if not any(isinstance(nested, GossipOptimizer) for nested in list_nested_optimizers(optimizer)):
            optimizer = self._wrap(optimizer, list_prepared_models(self._accelerator))
        prepared = prepare(optimizer, *positional, **named)
        wrapped = next(nested for nested in list_nested_optimizers(optimizer) if isinstance(nested, GossipOptimizer))
        vars(prepared).update({name: getattr(wrapped, name) for name in ("steps", "epoch", "batches", "microbatches")})
        return prepared

    def _prepare_loader(self, prepare: Any, *positional: Any, **named: Any) -> Any:
        return share_generator(prepare(*positional, **named))

    def _wrap(self, optimizer: Optimizer, models: list[nn.Module]) -> Optimizer:
        """Wrap an optimizer together with the models that have its parameters; return the wrapped optimizer."""
        owners = find_owners(optimizer, models)
        if not owners:
            raise ConfigError(
                "found an optimizer whose model is not prepared; pass both to accelerator.prepare together"
            )
        for owner in owners:
            shard_within_node(self._accelerator, owner, optimizer)
            if self._accelerator.device_placement and not has_shards(owner):
                owner.to(self._accelerator.device)
        model = join_models(owners)
        wrapped_optimizer = api.wrap(model, optimizer, **self._arguments)[1]
        refuse_surviving_gossip(model, "accelerate")
        if job.survives() and self._accelerator.scaler is not None:
            wrapped_optimizer.register_state(scaler=self._accelerator.scaler)
        shared_kinds = [str(kind) for kind in self._accelerator.rng_types if kind != "generator"]
        if shared_kinds and any(wrapped.replica.has_own_pace for wrapped in api.list_wrapped(model)):
            warnings.warn(
                f"found rng_types with {', '.join(shared_kinds)}, which makes all ranks synchronize at the start of "
                "each epoch, and hang if they run different numbers of epochs; omit `rng_types`",
                Notice,
                stacklevel=find_stack_level(),
            )
        return wrapped_optimizer

    def _list_models(self) -> list[tuple[nn.Module, str]]:
        """Return the wrapped models, and the folders of their nodes' files within a checkpoint."""
        wraps = (wrapped for model in list_prepared_models(self._accelerator) for wrapped in api.list_wrapped(model))
        models = [*dict.fromkeys(wrapped.model.module for wrapped in wraps)]
        return [(model, f"decentral_{number}" if number else "") for number, model in enumerate(models)]

    def _copy_state(self, model: nn.Module, unwrap: bool = True) -> dict[str, Any]:  # noqa: ARG002
        """Stand in for `get_state_dict`, by which `save_model` and `save_state` read a model."""
        if self._is_saving_alone or saves_alone(model, "accelerator.get_state_dict or save_model"):
            return model.state_dict()
        return copy_merged_state(model)

    def _log(self, log: Any, values: Mapping[str, Any], *positional: Any, **named: Any) -> None:
        models = self._list_models()
        log({**(read_metrics(models[0][0]) if models else {}), **values}, *positional, **named)

    @contextmanager
    def _merge(self, *_: Any, **__: Any) -> Iterator[None]:
        """Context of `save_state`, in which the models hold the average of all nodes, if all ranks save."""
        models = self._list_models()
        with self._saving:
            self._is_saving_alone = bool(models) and saves_alone(models[0][0], "accelerator.save_state")
            self._saving.callback(setattr, self, "_is_saving_alone", False)
            for model, _name in [] if self._is_saving_alone else models:
                self._saving.enter_context(use_merged(model))
            yield

    def _write_nodes(self, _models: Any, _weights: Any, folder: str) -> None:
        if self._is_saving_alone:  # the files of an earlier checkpoint would be loaded in place of this one
            for _model, name in self._list_models():
                remove_node_states(Path(folder, name))
            return
        for model, name in self._list_models():
            write_node_state(model, self._accelerator.step, Path(folder, name))
            for wrapped in api.list_wrapped(model):
                self._saving.enter_context(use_whole_state(model, wrapped.optimizer))

    def _load_state(self, load: Any, *positional: Any, **named: Any) -> Any:
        if any(map(has_shards, list_prepared_models(self._accelerator))):  # the whole optimizer would not fit on a GPU
            named.setdefault("map_location", "cpu")
        return load(*positional, **named)

    def _see_load(self, models: list[nn.Module], folder: str) -> None:
        self._folder = Path(folder)
        if any(map(has_shards, models)):  # which accelerate cannot load from safetensors
            for number, model in enumerate(models):
                _load_weights(model, self._folder, f"_{number}" if number else "")
            models.clear()

    @contextmanager
    def _load_nodes(self, *_: Any, **__: Any) -> Iterator[None]:
        """Context of `load_state`, after which each node loads its own state."""
        with ExitStack() as stack:
            for model, _name in self._list_models():
                for wrapped in api.list_wrapped(model):
                    wrapped.optimizer.loop.check_outside("accelerator.load_state")
                    wrapped.watcher.drain()  # or messages in flight would change the loaded weights
                    stack.enter_context(accept_whole_state(model, wrapped.optimizer))
            yield
        for model, name in self._list_models():
            load_node_state(model, read_node_state(self._folder / name), self._folder)


def _save_on_first_living(*_: Any, **__: Any) -> AbstractContextManager[None]:
    index = 0 if job.should_save() else max(job.get_session().world.job.rank, 1)
    return use_state(distributed_type=DistributedType.NO, process_index=index)


def _load_weights(model: nn.Module, folder: Path, ending: str) -> None:
    """Load a model of `save_state`, which has written tied weights under only one of their names."""
    if not (file := folder / f"model{ending}.safetensors").exists():
        raise ConfigError(f"found no {file}; with FSDP, save the state with safe_serialization=True, the default")
    saved = load_file(file)
    targets = model.state_dict(keep_vars=True)
    by_identity = {id(targets[name]): tensor for name, tensor in saved.items() if name in targets}
    under_all_names = {name: by_identity[id(target)] for name, target in targets.items() if id(target) in by_identity}
    model.load_state_dict(saved | under_all_names)
