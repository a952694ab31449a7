"""What a script does between the mean gradient and its step, for nodes that take the step without running that code.

It may clip or unscale the mean, and set learning rates.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

_SAMPLES = 4096  # of a bucket's elements
_SCHEDULED = "lr", "betas", "momentum", "weight_decay"


class Means:
    """The buckets of a finished pass, which the script may change, and samples of them as they were."""

    def __init__(self, buckets: Sequence[Tensor]) -> None:
        self._buckets = buckets
        self._before = self._sample()

    def _sample(self) -> Tensor:
        return torch.cat([bucket[:: len(bucket) // _SAMPLES + 1].cpu().double() for bucket in self._buckets])

    def find_factor(self) -> float:
        """Return the float32 by which all elements were multiplied; NaN if they were changed in another way.

        The rounding of the products cancels in the mean of their ratios, so the factor is nearly always exact.
        """
        after = self._sample()
        ratios = after / self._before
        dtypes = {bucket.dtype for bucket in self._buckets}
        coarsest = max(dtypes, key=lambda dtype: torch.finfo(dtype).eps)
        factor = ratios[ratios.isfinite()].mean().nan_to_num(1.0).to(coarsest if len(dtypes) == 1 else torch.float32)
        limits = torch.finfo(coarsest)
        is_uniform = torch.allclose(after, self._before * factor, 4 * limits.eps, limits.tiny, equal_nan=True)
        return float(factor.float()) if is_uniform else torch.nan

    def multiply_(self, factor: float) -> None:
        """Do to the buckets what `find_factor` has found at another node."""
        for bucket in self._buckets:
            bucket.mul_(factor)


def list_rates(groups: Sequence[dict[str, Any]]) -> list[float]:
    """Return the settings of an optimizer's groups that a schedule may change, such as `lr` and each of `betas`."""
    return [float(number) for group in groups for key in _SCHEDULED if key in group for number in _list(group[key])]


@contextmanager
def use_rates(groups: Sequence[dict[str, Any]], rates: Sequence[float]) -> Iterator[None]:
    """Within the context, give the groups what `list_rates` has returned at another node."""
    numbers = iter(rates)
    own = [{key: group[key] for key in _SCHEDULED if key in group} for group in groups]
    for group, settings in zip(groups, own, strict=True):
        for key, value in settings.items():
            given = [
                torch.full_like(old, next(numbers)) if torch.is_tensor(old) else next(numbers) for old in _list(value)
            ]
            group[key] = type(value)(given) if isinstance(value, tuple | list) else (*given, None)[0]
    try:
        yield
    finally:
        for group, settings in zip(groups, own, strict=True):
            group.update(settings)


def _list(setting: Any) -> list[Any]:
    return [*setting] if isinstance(setting, tuple | list) else [] if setting is None else [setting]
