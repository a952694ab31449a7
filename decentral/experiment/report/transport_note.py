"""The note below a table that says what carried the methods' messages."""

from collections.abc import Mapping

from decentral.experiment.report.quantities import format_name
from decentral.experiment.results.comparison import Comparison


def describe_transports(comparison: Comparison) -> list[str]:
    """Return a list with the note on a comparison's transports; it is empty for simulated and older runs."""
    transports = {
        format_name(method.name): " or ".join(sorted({run.transport for run in method.per_seed if run.transport}))
        for method in comparison.methods
    }
    summary = summarize_transports(transports)
    return [summary] if summary else []


def has_unequal_transports(comparison: Comparison) -> bool:
    """Whether the methods that communicate used different transports, which can cause a difference in time."""
    methods = [method for method in comparison.methods if method.nodes != 1]
    return len({run.transport for method in methods for run in method.per_seed if run.transport}) > 1


def summarize_transports(transports: Mapping[str, str | None]) -> str:
    """Return a line such as `Messages: shared memory; ddp low-rank: gloo.`, or an empty one if nothing is known.

    Args:
        transports: the transport of each method, by name. The line begins with the most frequent transport, and names
            only the methods that used another.
    """
    methods: dict[str, list[str]] = {}
    for name, transport in transports.items():
        if transport:
            methods.setdefault(transport, []).append(name)
    if not methods:
        return ""
    common = max(methods, key=lambda transport: len(methods[transport]))
    others = [f"{', '.join(names)}: {transport}" for transport, names in methods.items() if transport != common]
    return f"Messages: {'; '.join([common, *others])}."
