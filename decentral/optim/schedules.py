"""Learning-rate schedules: linear decay with a warm-up, and schedules refined from the gradient norms of a pilot run.

With G_t the norm of step t = 0, ..., T - 1 after a median filter of width 2 floor(smoothing T / 2) + 1:

    w_t   = 1 / G_t^2 of Euclidean norms, for SGD;   1 / G_t of l1 norms, for Adam
    eta_t = w_t (w_(t+1) + ... + w_(T-1)),           divided by the largest of them

Constant norms give linear decay to 0, and large norms at the beginning give a warm-up.

Reference: Defazio et al. 2023 (arXiv:2310.07831); the equations follow notes on the authors' code.
"""

import math
import warnings
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import Literal

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from decentral.config.text_encoding import NoTextError, decode
from decentral.errors import ConfigError, Notice

Norm = Literal["l1", "l2"]
POWERS: dict[Norm, int] = {"l1": 1, "l2": 2}
SMOOTHING = 0.1


@dataclass(frozen=True)
class Schedule:
    """Factors on the learning rate, evenly spread from the first step of a run to its last.

    Raises:
        ConfigError: there are fewer than two, one is negative or not finite, or all are 0.
    """

    factors: tuple[float, ...]

    def __post_init__(self) -> None:
        if wrong := [factor for factor in self.factors if not 0 <= factor < math.inf]:
            raise ConfigError(f"found the factor {wrong[0]}; required: finite numbers, at least 0")
        if len(self.factors) < 2 or not any(self.factors):
            found = "only zeros" if len(self.factors) > 1 else "one factor" if self.factors else "no factor"
            raise ConfigError(f"found {found}; required: at least two factors, not all 0")

    def interpolate(self, step: int, steps: int) -> float:
        """Return the factor of a step, 0, 1, 2, ..., in a run of `steps` steps; later ones keep the last factor."""
        last, span = len(self.factors) - 1, max(steps - 1, 1)
        index, rest = divmod(step * last, span)
        if index >= last:
            return self.factors[last]
        return self.factors[index] + (self.factors[index + 1] - self.factors[index]) * rest / span

    def save(self, path: str | PathLike[str], comment: str = "") -> None:
        """Write a text file with one factor on each line."""
        lines = [*(f"# {line}" for line in comment.splitlines()), *(repr(float(factor)) for factor in self.factors)]
        Path(path).write_text("\n".join(lines) + "\n", encoding="utf-8")

    @classmethod
    def load(cls, path: str | PathLike[str]) -> "Schedule":
        """Read a text file with one factor on each line; # begins a comment.

        Raises:
            ConfigError: the file cannot be read, or holds no valid factors.
        """
        try:
            lines = [line.partition("#")[0].strip() for line in decode(Path(path).read_bytes(), "replace").splitlines()]
            return cls(tuple(_parse_factor(line, number) for number, line in enumerate(lines, start=1) if line))
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror}") from error
        except (ConfigError, NoTextError) as error:
            raise ConfigError(f"{path}: {error}") from error


def _parse_factor(line: str, number: int) -> float:
    try:
        return float(line)
    except ValueError:
        raise ConfigError(f"found {line[:30]!r} in line {number}; required: one number, such as 0.5") from None


def check_refinement(norm: str, smoothing: float) -> None:
    """Raise ConfigError if these are no valid arguments of `refine_schedule`."""
    if norm not in POWERS:
        raise ConfigError(f"found norm {norm!r}; required: l2, for SGD, or l1, for Adam")
    if not 0 <= smoothing <= 1:
        raise ConfigError(f"found smoothing {smoothing}; required: a fraction of the steps from 0 to 1, such as 0.1")


def measure_gradient_norm(parameters: Iterable[Tensor], norm: Norm = "l2") -> float:
    """Return the norm of the parameters' gradients as one vector; call it between `backward` and `step`.

    Raises:
        ConfigError: no parameter has a gradient.

    Example:
        >>> model(inputs).sum().backward()
        >>> norm = measure_gradient_norm(model.parameters())
    """
    check_refinement(norm, SMOOTHING)
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    if not gradients:
        raise ConfigError("found no parameter with a gradient; measure after backward() and before step()")
    return float(torch.nn.utils.get_total_norm(gradients, POWERS[norm]))


def refine_schedule(norms: Sequence[float], norm: Norm = "l2", smoothing: float = SMOOTHING) -> Schedule:
    """Compute a learning-rate schedule from a pilot run. Its largest factor is 1, and its last factor is 0.

    Args:
        norms: norm of the gradient in each step.
        norm: which norms these are: l2 for SGD, l1 for Adam.
        smoothing: width of the median filter, as a fraction of the steps.

    Raises:
        ConfigError: there are fewer than two norms, one is not finite, or one is 0 after smoothing.

    Example:
        >>> refine_schedule([2.0, 1.0, 1.0, 1.0]).save("schedule.txt")
        >>> scheduler = RefinedLR(optimizer, "schedule.txt")
    """
    from scipy.ndimage import median_filter  # slow to import

    check_refinement(norm, smoothing)
    values = np.array([float(value) for value in norms])
    if len(values) < 2:
        raise ConfigError(f"found gradient norms of {len(values)} steps; required: at least 2, so run a longer pilot")
    if not (is_valid := np.isfinite(values) & (values >= 0)).all():
        step = is_valid.argmin()
        raise ConfigError(f"found the gradient norm {values[step]} in step {step}; required: finite, at least 0")
    half = int(smoothing * len(values) / 2)
    smooth = median_filter(np.pad(values, half, mode="reflect"), 2 * half + 1)[half : half + len(values)]
    if not smooth.all():
        raise ConfigError(
            f"found gradients of 0 around step {smooth.argmin()}, from which no learning rate follows; use linear decay"
        )
    weights = (smooth.min() / smooth) ** POWERS[norm]
    # Summed from the end: the total less a running sum would cancel, and could be negative.
    rates = weights * np.append(np.cumsum(weights[:0:-1])[::-1], 0.0)
    if 2 * rates.argmax() > len(rates):
        text = (
            f"the refined learning rate peaks only in step {rates.argmax()} of {len(rates)}, as the pilot's gradients "
            "shrink"
        )
        warnings.warn(f"{text}; compare it with linear decay", Notice, stacklevel=2)
    return Schedule(tuple((rates / rates.max()).tolist()))


class RefinedLR(LambdaLR):
    """Multiplies the learning rate by the factors of a schedule; call `step` after each step of the optimizer.

    Args:
        schedule: a schedule, or its file. As with `LambdaLR`, `state_dict` holds the position and not the factors.
        steps: steps to which the schedule is stretched; by default one step per factor.
    """

    def __init__(
        self, optimizer: Optimizer, schedule: Schedule | str | PathLike[str], steps: int | None = None
    ) -> None:
        table = schedule if isinstance(schedule, Schedule) else Schedule.load(schedule)
        length = len(table.factors) if steps is None else steps
        if not isinstance(length, int) or length < 1:
            raise ConfigError(f"found steps={steps!r}; required: an integer, at least 1")
        super().__init__(optimizer, lambda step: table.interpolate(step, length))


class LinearDecayLR(LambdaLR):
    """Multiplies the learning rate of step t = 0, 1, 2, ... by (1 - t / steps) min(1, (t + 1) / warmup).

    Args:
        steps: number of steps after which the learning rate is 0.
        warmup: number of steps over which the learning rate rises.
    """

    def __init__(self, optimizer: Optimizer, steps: int, warmup: int = 0) -> None:
        if steps < 1 or not (warmup == 0 or 1 <= warmup <= steps):
            raise ConfigError(f"found steps={steps}, warmup={warmup}; required: numbers of steps, warmup at most steps")
        super().__init__(optimizer, lambda step: max(0.0, 1 - step / steps) * min(1.0, (step + 1) / max(warmup, 1)))
