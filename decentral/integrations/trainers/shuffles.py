"""Lets each rank read its own batches, without meeting the other ranks in a step or between epochs.

All ranks get the same shuffle in each epoch, and each rank takes its share of that shuffle.
"""

from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from accelerate.utils import synchronize_rng_states

from decentral.errors import ConfigError
from decentral.patches.trainer_methods import run_within
from decentral.seeding import derive_seed


def read_own_batches(accelerator: Any) -> None:
    """Let each rank read its share of an iterable data set; by default rank 0 sends all their batches in every step."""
    if accelerator.dataloader_config.dispatch_batches:
        raise ConfigError("found dispatch_batches=True, with which all ranks meet in every step; leave it out")
    accelerator.dataloader_config.dispatch_batches = False


def share_generator(loader: Any) -> Any:
    """Give a loader that accelerate has prepared rank 0's generator once, and return the loader.

    All ranks call it together. accelerate would broadcast the generator at the start of every epoch.
    """
    if "generator" not in (getattr(loader, "rng_types", None) or ()):
        return loader
    generator = loader.synchronized_generator
    synchronize_rng_states(["generator"], generator)
    loader.rng_types = [kind for kind in loader.rng_types if kind != "generator"]
    run_within(loader, "set_epoch", partial(_advance_seed, generator))  # which the loader calls as an epoch begins
    return loader


def _advance_seed(generator: torch.Generator, *_: Any, **__: Any) -> AbstractContextManager[None]:
    """Derive a generator's next seed from its last; its state would differ on a rank that has left an epoch early."""
    generator.manual_seed(derive_seed(generator.initial_seed(), -1, "next epoch"))
    return nullcontext()


def seed_sampler(sampler: Any, seed: int) -> None:
    """Make a sampler that would draw from torch's global generator shuffle by the seed and the epoch alone."""
    if hasattr(sampler, "generator") and sampler.generator is None and not hasattr(sampler, "set_epoch"):
        sampler.generator = torch.Generator().manual_seed(seed)
        sampler.set_epoch = partial(_seed_epoch, sampler.generator, seed)


def _seed_epoch(generator: torch.Generator, seed: int, epoch: int) -> None:
    generator.manual_seed(seed + epoch)
