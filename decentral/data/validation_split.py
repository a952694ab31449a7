"""Set aside training samples for validation, so that the test set is used only for the final result."""

from dataclasses import replace

import torch

from decentral.config import KeyPath
from decentral.data.dataset import Data
from decentral.data.stored_samples import select_samples
from decentral.errors import ConfigError
from decentral.seeding import build_generator


def hold_out_validation(data: Data, share: float, seed: int, at: KeyPath) -> Data:
    """Replace the test samples by a random part of the training samples.

    Args:
        data: N training samples that are not split among nodes yet.
        share: share of the training samples to set aside: `max(1, round(share N))` of them.
        seed: determines the samples that are set aside.
        at: path of keys to the data in the experiment file.

    Raises:
        ConfigError: the data is already split among nodes, or no training samples would be left.
    """
    if data.shards is not None:
        raise ConfigError(
            "this data is already split among nodes, so tune cannot set samples aside; use data without shards", at
        )
    samples = len(data.train_targets)
    count = max(1, round(share * samples))
    if count >= samples:
        raise ConfigError(f"validation would take {count} of {samples} training samples; lower tune.validation", at)
    order = torch.from_numpy(build_generator(seed, -1, "validation").permutation(samples))
    chosen, left = order[:count].sort().values, order[count:].sort().values
    inputs, targets = select_samples(data.train_inputs, chosen), select_samples(data.train_targets, chosen)
    return replace(data.select_training(left), test_inputs=inputs, test_targets=targets, test_origins=None)
