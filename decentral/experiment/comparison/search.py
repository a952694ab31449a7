"""Searches for a method's best settings, by changing one setting at a time.

Every method gets the same maximum number of trials. The caller supplies the function that makes a trial, so experiments
(`tuning.py`) and scripts (`script_comparison/tuning.py`) share this search.
"""

from collections.abc import Callable, Iterable, Mapping
from math import inf, isclose
from typing import Any, Literal, NamedTuple

from decentral.algorithms.gossip.streaming_method import has_whole_passes
from decentral.algorithms.updates.inner_step import OUTER_MOMENTA, OUTER_MOMENTUM, PASS_OUTER_MOMENTA
from decentral.config import Algorithm, MethodSection
from decentral.experiment.preparation.graph_baselines import stands_for_ddp
from decentral.experiment.results.tuning import Candidate, TuningResult

Settings = Mapping[str, Any]
Trial = Callable[[Settings, Candidate | None], Candidate]
"""Makes one trial. Called as trial(settings, best), where `best` is the best candidate so far, by which
the trial may end early once it cannot win. It is None for the first trial of a search, and for all trials of a grid."""

SEARCHED = ("lr", "every", "bits", "rank", "outer_momentum", "outer_lr", "server_lr", "buffer")
"""The settings that a search changes, in the order in which it tries them."""
FACTOR = 1.5
"""Factor by which one move changes a setting."""
FAR_MOVES = (2, 3, 4)
"""Numbers of moves at once by which the learning rate is changed after no single move has helped."""
BITS = (1, 2, 4, 8, 16)
FACTOR_BITS = (0.1, 0.15, 0.25, 0.4, 0.6, 0.9)
"""Those of a search that begins below one bit, where the code is another one."""
_KINDS = {"torch.optim.SGD": "SGD", "torch.optim.Muon": "Muon", "decentral.optim.Muon": "Muon"}
"""Whose `outer_momentum: auto` is the first value of a search, by optimizer; others have Adam's. A script's optimizer
is not known, so its search begins with `auto` itself, and `move` goes on from `OUTER_MOMENTUM`."""


def list_options(section: Algorithm, topology: str, optimizer: str | None = None) -> dict[str, Any]:
    """Return the algorithm's options that a search can change, with their defaults filled in.

    Args:
        topology: name of the topology, on which the default of `bits` depends.
        optimizer: import path of the optimizer, on which `outer_momentum: auto` depends; None for a script,
            whose optimizer is not known.
    """
    options = section.model_dump() if isinstance(section, MethodSection) else {}
    if "bits" in options and options["bits"] is None:
        schedule = options.get("schedule")
        options["bits"] = "auto" if "auto" in (topology, schedule) else 16
        if schedule != "auto" and has_whole_passes(schedule):  # it has bits of its own
            del options["bits"]
    if options.get("outer_momentum") == "auto" and options["keep_optimizer"]:  # there is none then
        del options["outer_momentum"]
    if options.get("outer_momentum") == "auto" and optimizer is not None:
        defaults = PASS_OUTER_MOMENTA if has_whole_passes(options["schedule"]) else OUTER_MOMENTA
        options["outer_momentum"] = defaults.get(_KINDS.get(optimizer, "Adam"), OUTER_MOMENTUM)
    if section.name == "ddp" and options["compression"] != "low-rank":
        del options["rank"]
    if section.name == "allreduce" and options["every"] == 1:  # speed-ups and the limit refer to the plain method
        del options["every"]
    if stands_for_ddp(section):
        del options["bits"]
    return {key: options[key] for key in SEARCHED if options.get(key) is not None}


def try_grid(trial: Trial, rates: Iterable[float]) -> TuningResult:
    """Make a trial with each learning rate, and select the best."""
    return select_best([trial({"lr": lr}, None) for lr in rates])


def search(trial: Trial, start: Settings, trials: int) -> TuningResult:
    """Search from the settings `start`, until `trials` trials are made or no move helps.

    The settings take turns. Each is moved in the direction that helped last, at first upward, and in the opposite
    direction if that brings no improvement. A turn ends at its first improvement. Only the keys of `start` are changed,
    and settings that were tried before are skipped.

    Trials are noisy, so near settings may all be worse by chance. If no single move helps, the remaining trials
    therefore go to learning rates that are two and more moves away.
    """
    best_settings = start
    best = trial(start, None)
    candidates = [best]
    tried = [start]
    directions = dict.fromkeys(start, 1)

    def take_turn(key: str, moves: int = 1) -> bool:
        """Try a setting in both directions, and return whether that has helped."""
        nonlocal best, best_settings
        for direction in (directions[key], -directions[key]):
            moved = {**best_settings, key: move(key, best_settings[key], direction * moves)}
            if len(tried) >= trials or any(_is_repeated(moved, earlier) for earlier in tried):
                continue
            candidates.append(trial(moved, best))
            tried.append(moved)
            if rank(candidates[-1]) < rank(best):
                best = candidates[-1]
                best_settings = moved
                directions[key] = direction
                return True
        return False

    has_helped = True
    while has_helped:
        turns = [take_turn(key) for key in start]  # a list, so that `any` skips no setting
        has_helped = any(turns) or ("lr" in start and any(take_turn("lr", moves) for moves in FAR_MOVES))
    return select_best(candidates)


def _is_repeated(settings: Settings, earlier: Settings) -> bool:
    """Whether two trials have the same settings, ignoring the rounding of a rate that was moved up and down again."""
    return all(
        isclose(value, earlier[key], rel_tol=0.01) if key.endswith("lr") else value == earlier[key]
        for key, value in settings.items()
    )


def move(key: str, value: Any, direction: int) -> Any:
    """Return the next larger (`direction` 1) or smaller (-1) value of a setting; a rate may take several moves."""
    if key == "bits":
        width = 4 if value == "auto" else value
        widths_beyond = [bits for bits in (FACTOR_BITS if width < 1 else BITS) if (bits - width) * direction > 0]
        return min(widths_beyond, key=lambda bits: abs(bits - width), default=width)
    if key == "outer_momentum":
        momentum = OUTER_MOMENTUM if value == "auto" else value
        moved = round(1 - (1 - momentum) / FACTOR**direction, 2)  # the factor applies to the distance from 1
        return min(max(0.0, moved), 0.99)
    if key in ("every", "rank", "buffer"):
        scaled = round(value * FACTOR**direction)
        moved = max(value + 1, scaled) if direction > 0 else min(value - 1, scaled)  # an integer moves by at least 1
        return max(1, moved)
    return float(f"{value * FACTOR**direction:.3g}")


class SortKey(NamedTuple):
    """What candidates are ordered by, from the most important field to the least; lower is better."""

    has_failed: bool
    cost: float
    """Seconds or rounds to the target."""
    negated_score: float
    loss: float


def rank(candidate: Candidate) -> SortKey:
    """Return the key that sorts the best candidate first; a missing number counts as the worst."""
    cost = candidate.rounds_to_target if candidate.seconds_to_target is None else candidate.seconds_to_target
    score = candidate.accuracy if candidate.score is None else candidate.score
    return SortKey(
        has_failed=candidate.failure is not None,
        cost=inf if cost is None else cost,
        negated_score=inf if score is None else -score,
        loss=inf if candidate.loss is None else candidate.loss,
    )


def select_best(candidates: list[Candidate]) -> TuningResult:
    """Select the best candidate, the earliest of equal ones, and note if its rate is the lowest or highest tried."""
    best = min(candidates, key=rank)
    rates = sorted({candidate.lr for candidate in candidates})
    edge: Literal["lowest", "highest"] | None = None
    if len(rates) > 1:
        if best.lr == rates[0]:
            edge = "lowest"
        elif best.lr == rates[-1]:
            edge = "highest"
    return TuningResult(lr=best.lr, is_factor=best.is_factor, options=best.options, edge=edge, candidates=candidates)
