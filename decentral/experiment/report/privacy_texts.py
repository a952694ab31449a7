"""Sentences on differential privacy: each method's epsilon and delta, what they mean, or why they are not claimed.

The tables of a report use them in cells and captions, and the command line prints them, for example after training.
"""

from collections.abc import Mapping

from decentral.algorithms.private.accountant import round_up
from decentral.experiment.report.quantities import format_value, in_loss, in_percent, to_printable
from decentral.experiment.results.method_result import MethodResult
from decentral.experiment.results.privacy import Privacy

ADJACENCIES = {
    "replace": "one training sample of one node is replaced by any other",
    "remove": "one training sample of one node is removed from all sums",
}
TRUSTED = {
    "nodes": "all nodes and the network between them are trusted",
    "nobody": "neither other nodes nor the network are trusted with a node's messages",
}
SCOPE = (
    "Epsilon covers a run's models, scores and files, but not its times. Test samples, classes and the nodes' numbers "
    "of samples count as public, and your own code must not compute statistics of training samples. Every other run on "
    "these samples adds to epsilon, including tuning runs."
)


def in_epsilon(value: float) -> tuple[str, str]:
    """Return epsilon as text with three digits, rounded up, and an empty unit, in the form that a `Column` takes."""
    return f"{round_up(value, 3):g}", ""


def describe_delta(method: MethodResult) -> str:
    """Return the text under a method's epsilon; empty if it has none."""
    return "" if method.delta is None else f"delta {method.delta:g}"


def describe_missing_epsilon(method: MethodResult) -> str:
    """Return the text in place of a method's epsilon."""
    return "not private" if method.privacy is None else "not claimed"


def summarize_privacy(privacy: Privacy | None) -> str:
    """Return a few words, such as `epsilon 3, delta 1e-05`; empty if the method is not private."""
    if privacy is None:
        return ""
    if privacy.epsilon is None:
        return "epsilon not claimed"
    return f"epsilon {in_epsilon(privacy.epsilon)[0]}, delta {privacy.delta:g}"


def describe_run(method: MethodResult) -> list[str]:
    """Return the sentences on the privacy of a single run, which also give its final score."""
    score = f"accuracy {format_value(in_percent, method.final_accuracy)}"
    if method.final_accuracy is None:
        score = f"test loss {format_value(in_loss, method.final_test_loss)}"
    return describe_statements({f"{method.name}, {score}": method.privacy})


def describe_statements(statements: Mapping[str, Privacy | None]) -> list[str]:
    """Return a sentence for each private method, followed by sentences on what the epsilons mean.

    Args:
        statements: the privacy of each method by its name; None for a method that is not private.
    """
    private = {to_printable(name): privacy for name, privacy in statements.items() if privacy is not None}
    lines = [f"{name}: {_describe(privacy)}." for name, privacy in private.items()]
    meanings: dict[str, list[str]] = {}
    for name, privacy in private.items():
        if privacy.epsilon is not None:
            meanings.setdefault(f"{ADJACENCIES[privacy.adjacency]}; {TRUSTED[privacy.trust]}", []).append(name)
    for meaning, names in meanings.items():
        whose = f" of {', '.join(names)}" if len(meanings) > 1 else ""
        lines.append(f"In neighboring data sets{whose}, {meaning}.")
    return [*lines, SCOPE] if meanings else lines


def _describe(privacy: Privacy) -> str:
    """Describe one method's epsilon and the parameters behind it, or the reasons why it is void."""
    if privacy.epsilon_all_seeds is None:  # No epsilon is claimed then, not even for a single seed.
        return f"{summarize_privacy(privacy)}: {'; '.join(map(to_printable, privacy.voided_by))}"
    text = (
        f"{summarize_privacy(privacy)} for {privacy.rounds:,} rounds "
        f"(noise {privacy.noise:.4g}, sampling rate {privacy.sampling_rate:.3g})"
    )
    together = f"; epsilon {in_epsilon(privacy.epsilon_all_seeds)[0]} for {privacy.seeds} seeds together"
    return text + (together if privacy.seeds > 1 else "")
