"""Lets each rank read its own batches, without meeting the other ranks in a step or between epochs.

All ranks get the same shuffle in each epoch. Each rank takes its share of it, or the nodes divide it as they go.
"""

from collections.abc import Iterator
from functools import partial
from itertools import count
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard
from accelerate.utils import synchronize_rng_states
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, Sampler

from decentral.errors import ConfigError
from decentral.integrations.loop import job
from decentral.integrations.loop.data.sampler import EpochSampler
from decentral.patches.trainer_methods import wrap_method
from decentral.seeding import derive_seed

_LOADER_NUMBERS = count()
_LOADER_OPTIONS = (
    *("collate_fn", "num_workers", "pin_memory", "worker_init_fn"),
    *("persistent_workers", "prefetch_factor", "multiprocessing_context", "timeout"),
)


def read_own_batches(accelerator: Any) -> None:
    """Let each rank read its share of an iterable data set; by default rank 0 sends all their batches in every step."""
    if accelerator.dataloader_config.dispatch_batches:
        raise ConfigError("found dispatch_batches=True, which synchronizes all ranks in every step; omit it")
    accelerator.dataloader_config.dispatch_batches = False


def share_generator(loader: Any) -> Any:
    """Give a loader that accelerate has prepared rank 0's generator once, and return the loader.

    All ranks call it together. accelerate would broadcast the generator at the start of every epoch.
    """
    if "generator" not in (getattr(loader, "rng_types", None) or ()):
        return loader
    generator = loader.synchronized_generator
    if job.survives():  # the store has it for a rank that is started again
        key = f"seed of loader {next(_LOADER_NUMBERS)}"
        generator.manual_seed(job.get_session().world.job.decide(key, generator.initial_seed()))
    else:
        synchronize_rng_states(["generator"], generator)
    loader.rng_types = [kind for kind in loader.rng_types if kind != "generator"]
    # Not the loader advances the seed: `skip_first_batches` builds another loader around the same sampler and data set.
    if isinstance(loader.dataset, IterableDataset):
        wrap_method(loader.dataset, "set_epoch", partial(_set_reseeded_epoch, generator))
    else:
        shard = loader.sampler if isinstance(loader.sampler, BatchSamplerShard) else loader.batch_sampler
        shard.batch_sampler = _ReseededBatches(shard.batch_sampler, generator)
    return loader


class _ReseededBatches:
    """Stands for a batch sampler, and advances the seed of its generator whenever an epoch begins."""

    def __init__(self, batches: Any, generator: torch.Generator) -> None:
        self._batches = batches
        self._generator = generator

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # a copy asks before it has `_batches`
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self._batches, name)

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        _advance_seed(self._generator)
        yield from self._batches


def _set_reseeded_epoch(generator: torch.Generator, set_epoch: Any, epoch: int) -> None:
    """Advance a generator's seed and call an iterable data set's `set_epoch`, as its loader begins an epoch."""
    _advance_seed(generator)
    set_epoch(epoch)


def _advance_seed(generator: torch.Generator) -> None:
    """Derive a generator's next seed from its last; its state would differ on a rank that has left an epoch early."""
    generator.manual_seed(derive_seed(generator.initial_seed(), -1, "next epoch"))


def divide_as_nodes_go(loader: Any, sampler: Any) -> Any:
    """Return a loader with an `EpochSampler` and the batches of one that accelerate has prepared; else that loader.

    That is possible if its batches are consecutive samples of the Trainer's `sampler`, which all ranks have alike. A
    sampler that a script has divided by rank has data of the node's own.
    """
    batches = getattr(loader, "batch_sampler", None)
    batches = getattr(batches, "batch_sampler", batches)  # within accelerate's, which takes this rank's share
    if type(batches) is not BatchSampler or not isinstance(sampler, Sampler) or isinstance(sampler, DistributedSampler):
        return loader
    order: Any = batches.sampler  # accelerate may have replaced the Trainer's by one with a seed
    if not isinstance(order, Sampler) or not 0 < len(order) == len(loader.dataset):  # type: ignore[arg-type]
        return loader
    divided = EpochSampler(order, batches.batch_size, drop_last=batches.drop_last)
    return DataLoader(
        loader.dataset, batch_sampler=divided, **{name: getattr(loader, name) for name in _LOADER_OPTIONS}
    )


def seed_sampler(sampler: Any, seed: int) -> None:
    """Make a sampler that would draw from torch's global generator shuffle by the seed and the epoch alone."""
    if hasattr(sampler, "generator") and sampler.generator is None and not hasattr(sampler, "set_epoch"):
        sampler.generator = torch.Generator().manual_seed(seed)
        sampler.set_epoch = partial(_seed_epoch, sampler.generator, seed)


def _seed_epoch(generator: torch.Generator, seed: int, epoch: int) -> None:
    generator.manual_seed(seed + epoch)
