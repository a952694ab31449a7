"""Says by which clock a number was measured, and whose model it is of, for the axes and headers of a report."""

from collections.abc import Iterable

from decentral.experiment.results.comparison import ClockKind, Comparison

CLOCKS: dict[ClockKind, str] = {"wall": "wall time", "virtual": "virtual time", "none": "simulator's run time"}
AVERAGED_MODEL = "averaged model"
MEAN_OF_NODES = "mean of the nodes"
"""In place of the averaged model, if nodes keep separate models."""
WORST_NODE = "worst node"

_OF_AVERAGED_MODEL = ("final_objective", "final_distance_to_optimum", "final_sharpness")
_OF_FINAL_MODEL = ("final_accuracy", "final_test_loss", "final_metric")
_TIME_WORDS = ("second", "speedup", "scaling", "efficiency", "throughput", "waited")
"""Parts of the keys of results that depend on the clock."""
_RATIO_WORDS = ("speedup", "efficiency")
"""Parts of the keys of ratios of times to the target, or without one of times to the same final loss."""


def describe_final_model(comparison: Comparison) -> str:
    """Return the words for the model whose scores stand for a method's, such as `averaged model`."""
    kinds = {AVERAGED_MODEL if method.has_averaged_model else MEAN_OF_NODES for method in comparison.methods}
    return " or ".join(sorted(kinds))


def describe_scope(key: str, comparison: Comparison) -> str:
    """Return whose model and which clock a result is of, such as `worst node, virtual time`; empty if neither applies.

    Args:
        key: that of the result's `Column`.
    """
    model = ""
    if key in _OF_AVERAGED_MODEL:
        model = AVERAGED_MODEL
    elif key in _OF_FINAL_MODEL:
        model = describe_final_model(comparison)
    elif not comparison.script and (key.endswith("_to_target") or key.startswith(_RATIO_WORDS)):
        model = WORST_NODE if shows_worst_node(comparison) else describe_final_model(comparison)
    clock = CLOCKS[comparison.clock] if any(word in key for word in _TIME_WORDS) else ""
    return ", ".join(filter(None, (model, clock, describe_bytes(comparison) if "bytes" in key else "")))


def describe_bytes(comparison: Comparison) -> str:
    """Return the words for bytes that own compressors declare, and do not send; empty if there are none."""
    return "own compressors: as declared" if any(method.has_declared_bytes for method in comparison.methods) else ""


def join_scopes(key: str, comparisons: Iterable[Comparison]) -> str:
    """Return the scope of a result in several comparisons, which names the alternatives if they differ."""
    return "; or ".join(filter(None, dict.fromkeys(describe_scope(key, comparison) for comparison in comparisons)))


def shows_worst_node(comparison: Comparison) -> bool:
    """Whether curves and times to the target are the worst node's, as they are if every node must reach the target."""
    return comparison.target is not None and comparison.target_model != "merged"
