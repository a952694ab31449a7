"""The orders of an experiment file for a `DataLoader` of the user's own."""

from collections.abc import Iterator, Mapping, Sequence
from numbers import Integral
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Sampler

from decentral.config.document import format_key_path
from decentral.config.loading import validate_sections
from decentral.config.order import DataOrder, PacedOrder
from decentral.data.minibatches import BatchOrder
from decentral.data.orders import NamedOrder
from decentral.errors import ConfigError


class OrderedBatchSampler(Sampler[list[int]]):
    """A `batch_sampler` for a `DataLoader`, in a named order. Curricula take `batches`, `start` and `pacing`.

    Each loop over the sampler continues where the previous one stopped, up to the next multiple of `length`. There is
    no `set_epoch`.

    Args:
        samples: size of the data set, or the indices of this node's samples in it.
        batch_size: samples per minibatch, capped at the number of samples.
        order: with-replacement, random-reshuffling, single-shuffle, curriculum, anti-curriculum or default.
        seed: seed of the run.
        node: index of this node; nodes draw independently.
        length: minibatches per loop over the sampler; by default one epoch.
        difficulty: for curricula, one number for each of `samples`, higher for harder ones.
        **options: for curricula, `batches`, `start` and `pacing`, as in an experiment file.

    Attributes:
        taken: minibatches yielded so far; set it to resume. A loader with workers prefetches minibatches, which are
            counted too.

    Raises:
        ConfigError: an argument is not valid, or has no effect on this order.
    """

    def __init__(
        self,
        samples: int | Sequence[int] | Tensor,
        batch_size: int,
        order: str = "random-reshuffling",
        *,
        seed: int = 0,
        node: int = 0,
        length: int | None = None,
        difficulty: Sequence[float] | Tensor | None = None,
        **options: Any,
    ) -> None:
        _check_integers(0, seed=seed, node=node)
        _check_integers(1, batch_size=batch_size, length=1 if length is None else length)
        self._indices = _list_indices(samples)
        count, section = len(self._indices), _validate_order(order, options)
        scores = _validate_difficulty(difficulty, section, count)
        if section.name == "default":
            self._order = BatchOrder(count, batch_size, seed, node)
            self._length = length or self._order.per_epoch
        else:
            self._order = NamedOrder(section, count, batch_size, seed, node, scores)
            self._length = length or -(-count // batch_size)
        self.taken = 0

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[list[int]]:
        for _ in range(self.taken % self._length, self._length):
            chosen = self._order.choose(self.taken)
            self.taken += 1
            yield self._indices[chosen].tolist()

    def state_dict(self) -> dict[str, int]:
        """Return the sampler's position in the sequence of minibatches."""
        return {"taken": self.taken}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Resume from the position of a sampler that had the same arguments."""
        self.taken = state["taken"]


def _check_integers(least: int, **values: object) -> None:
    for name, value in values.items():
        if not isinstance(value, Integral) or int(value) < least:
            raise ConfigError(f"found {name}={value!r}; required: an integer, at least {least}")


def _list_indices(samples: Any) -> Tensor:
    if isinstance(samples, Integral):
        samples = range(int(samples))
    values = samples.tolist() if hasattr(samples, "tolist") else samples
    if not isinstance(values, Sequence) or any(isinstance(v, bool) or not isinstance(v, Integral) for v in values):
        raise ConfigError(f"found samples of type {type(samples).__name__}; required: len(data), or integer indices")
    if not values:
        raise ConfigError("found no samples; required: at least one")
    return torch.tensor(values, dtype=torch.int64, device="cpu")


def _validate_order(name: str, options: Mapping[str, Any]) -> DataOrder:
    if unused := [option for option in options if option.startswith("teacher_")]:
        raise ConfigError(f"found {unused[0]}, but a sampler trains no teacher; omit it, and give difficulty")
    try:
        section = validate_sections(order={**options, "name": name}).order
    except ConfigError as error:
        raise ConfigError(f"{format_key_path(error.at or ())}: {error}") from error
    assert section is not None
    return section


def _validate_difficulty(difficulty: Sequence[float] | Tensor | None, section: DataOrder, count: int) -> Tensor | None:
    if not isinstance(section, PacedOrder):
        if difficulty is not None:
            raise ConfigError(f"found difficulty, which changes nothing for {section.name}; use order='curriculum'")
        return None
    required = f"{section.name} requires one number for each of {count} samples, such as its loss or length"
    if difficulty is None:
        raise ConfigError(f"found no difficulty; {required}")
    scores = torch.as_tensor(difficulty, device="cpu").detach()
    if scores.shape != (count,):
        raise ConfigError(f"found difficulty of shape {tuple(scores.shape)}; {required}")
    if scores.isnan().any():
        raise ConfigError(f"found NaN in difficulty; {required}")
    return scores
