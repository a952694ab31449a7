"""What a verdict must say beside a speed-up: where its two sides differ, and whether the rival has begun to learn."""

from decentral.experiment.report.quantities import format_name
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.recipe import Recipe

FEWEST_STEPS = 20
"""A run that has learned less than the limit does in so many steps gives no factor: in the first steps the loss tells
more of the learning rate than of the time, and a slower line would make the factor as large as one likes."""


def has_hardly_begun(method: MethodResult, comparison: Comparison) -> bool:
    """Whether a method that had a budget of time has learned too little in it for a speed-up over it."""
    limit = comparison.limit
    if comparison.target is not None or limit is None or method.efficiency is None:
        return False
    if limit.steps_per_second is None or limit.seconds is None:
        return False
    limit_steps = limit.steps_per_second * limit.seconds
    return method.efficiency * limit_steps < min(FEWEST_STEPS, limit_steps / 4)


def describe_early_rivals(comparison: Comparison) -> list[str]:
    """Return a note for a table that has speed-ups over a baseline that has hardly begun to learn; else nothing."""
    rivals = {each.over for method in comparison.methods for each in (method.speedup, method.over_ddp) if each}
    return [
        f"{format_name(method.name)} has barely started to learn, so a speed-up over it means little."
        for method in comparison.methods
        if method.name in rivals and has_hardly_begun(method, comparison)
    ]


def describe_differences(method: MethodResult, rival: MethodResult) -> str:
    """Return a sentence on how two methods differ in optimizer, momentum, batch or tuning; empty if they do not."""
    if method.recipe is None or rival.recipe is None:
        return ""
    own, other = _describe_recipe(method, method.recipe), _describe_recipe(rival, rival.recipe)
    found = [f"{key} ({own[key]} vs {other[key]})" for key in own if own[key] != other[key]]
    if not found:
        return ""
    *first, last = found
    listed = f"{', '.join(first)} and {last}" if first else last
    return f"{format_name(method.name)} and {format_name(rival.name)} differ in {listed}."


def describe_lone_momentum(method: MethodResult, rival: MethodResult) -> str:
    """Return a sentence if only one of two methods has momentum, inner or outer; empty otherwise."""
    if method.has_momentum is None or rival.has_momentum is None or method.has_momentum == rival.has_momentum:
        return ""
    first, second = (method, rival) if method.has_momentum else (rival, method)
    return f"{format_name(first.name)} has momentum, and {format_name(second.name)} has none."


def _describe_recipe(method: MethodResult, recipe: Recipe) -> dict[str, str]:
    outer = f", outer {recipe.outer_momentum:g}" if recipe.outer_momentum else ""
    return {
        "optimizer": recipe.optimizer,
        "momentum": f"{recipe.momentum:g}{outer}" if recipe.momentum or outer else "none",
        "batch": f"{recipe.batch_size:g}{', growing' * recipe.grows_batch}",
        "tuning": _describe_tuning(method, recipe),
    }


def _describe_tuning(method: MethodResult, recipe: Recipe) -> str:
    if method.tuning is None:
        return f"lr {recipe.lr:g} from the file"
    return "tuned lr and options" if method.tuning.options else "tuned lr"
