"""The search for a method's best settings, with equally many trials for every method."""

from collections.abc import Callable, Iterable, Mapping
from itertools import cycle, islice
from math import inf, isclose
from typing import Any

from decentral.algorithms.updates.inner_step import OUTER_MOMENTUM, SGD_OUTER_MOMENTUM
from decentral.config import Algorithm, MethodSection
from decentral.experiment.results.tuning import Candidate, TuningResult

Settings = Mapping[str, Any]
Trial = Callable[[Settings, Candidate | None], Candidate]
"""Called as trial(settings, the best candidate so far)."""

SEARCHED = ("lr", "every", "bits", "rank", "outer_momentum", "outer_lr", "server_lr", "buffer")
"""The settings that a search moves, in its order."""
FACTOR = 1.5
BITS = (2, 4, 8, 16)
_OUTER_MOMENTA = {"torch.optim.SGD": SGD_OUTER_MOMENTUM, None: "default"}


def list_options(section: Algorithm, topology: str, optimizer: str | None = None) -> dict[str, Any]:
    """Return those options of an algorithm that a search can move, with the values that it has on a topology.

    Args:
        optimizer: its import path; None for a script's, which is not known.
    """
    options = section.model_dump() if isinstance(section, MethodSection) else {}
    if "bits" in options and options["bits"] is None:
        options["bits"] = "auto" if topology == "auto" else 16
    if section.name == "streaming" and options["outer_momentum"] is None and not options["keep_optimizer"]:
        options["outer_momentum"] = _OUTER_MOMENTA.get(optimizer, OUTER_MOMENTUM)
    if section.name == "ddp" and options["compression"] != "low-rank":
        del options["rank"]
    return {key: options[key] for key in SEARCHED if options.get(key) is not None}


def try_grid(trial: Trial, rates: Iterable[float]) -> TuningResult:
    """Try each learning rate."""
    return select_best([trial({"lr": lr}, None) for lr in rates])


def search(trial: Trial, start: Settings, trials: int) -> TuningResult:
    """Move each setting in turn up, or down if that does not help, until the trials are spent or no move helps."""
    best = start
    tried = [(trial(start, None), start)]
    directions = dict.fromkeys(start, 1)
    for key in islice(cycle(start), trials * len(start)):
        for direction in (directions[key], -directions[key]):
            moved = {**best, key: move(key, best[key], direction)}
            if len(tried) < trials and not any(_is_repeated(moved, other) for _, other in tried):
                tried.append((trial(moved, min((each for each, _ in tried), key=rank)), moved))
                best = min(tried, key=lambda pair: rank(pair[0]))[1]
                if best is moved:
                    directions[key] = direction
                    break
    return select_best([each for each, _ in tried])


def _is_repeated(settings: Settings, earlier: Settings) -> bool:
    """Whether two trials are the same, but for the rounding of a rate that was moved there and back."""
    return all(
        isclose(value, earlier[key], rel_tol=0.01) if key.endswith("lr") else value == earlier[key]
        for key, value in settings.items()
    )


def move(key: str, value: Any, direction: int) -> Any:
    """Return a setting's next larger (1) or smaller (-1) value."""
    if key == "bits":
        place = BITS.index(value if value in BITS else 4) + direction
        return BITS[min(max(place, 0), len(BITS) - 1)]
    if key == "outer_momentum":
        rest = 1 - (OUTER_MOMENTUM if value == "default" else value)
        return min(max(0.0, round(1 - rest / FACTOR**direction, 2)), 0.99)
    if key in ("every", "rank", "buffer"):
        return max(1, (max if direction > 0 else min)(value + direction, round(value * FACTOR**direction)))
    return float(f"{value * FACTOR**direction:.3g}")


def rank(candidate: Candidate) -> tuple[bool, float, float, float]:
    """Order candidates: those that finished first, then by the cost of the target, the score and the loss."""
    cost = candidate.rounds_to_target if candidate.seconds_to_target is None else candidate.seconds_to_target
    score = candidate.accuracy if candidate.score is None else candidate.score
    loss = inf if candidate.loss is None else candidate.loss
    return candidate.failure is not None, inf if cost is None else cost, inf if score is None else -score, loss


def select_best(candidates: list[Candidate]) -> TuningResult:
    """Select the first of the best candidates, and tell whether its rate is the lowest or the highest of several."""
    best = min(candidates, key=rank)
    rates = sorted({each.lr for each in candidates})
    edge = None if len(rates) < 2 else "lowest" if best.lr == rates[0] else "highest" if best.lr == rates[-1] else None
    return TuningResult(lr=best.lr, is_factor=best.is_factor, options=best.options, edge=edge, candidates=candidates)
