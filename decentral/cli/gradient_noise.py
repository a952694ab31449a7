"""`decentral explain FILE --noise`: estimate the number of nodes and the delay at which the speed-up saturates."""

from typing import TYPE_CHECKING, Any

from decentral.experiment.report.console import stdout

if TYPE_CHECKING:
    from decentral.experiment.tasks.task import Task


def estimate_noise(task: "Task") -> dict[str, Any]:
    """Estimate the gradient noise at the initial model and return it as a document."""
    from decentral.experiment.scoring.gradient_noise import estimate_gradient_noise

    found = estimate_gradient_noise(task)
    batch_size = sum(task.batch_sizes) / len(task.batch_sizes)
    critical = found.critical_nodes(batch_size)
    return {
        "samples": found.samples,
        "ratio": found.ratio,
        "batch_size": batch_size,
        "critical_batch": found.ratio,
        "critical_nodes": critical,
        "critical_delay_steps": critical,
    }


def print_noise(found: dict[str, Any]) -> None:
    """Print the document of `estimate_noise` in words."""
    out = stdout()
    batch_size = found["batch_size"]
    samples = found["samples"]
    if found["ratio"] is None:
        out.print(
            f"\ngradient noise at the start: too large to measure with {samples} samples; the speed-up saturates at no "
            f"fewer than about {max(samples / batch_size, 1):.0f} nodes of {batch_size:g} samples each, or steps of "
            "delay (an estimate)"
        )
        return
    nodes = found["critical_nodes"]
    out.print(
        f"\ngradient noise at the start, M = E|g|^2 / |grad f|^2 - 1 = {found['ratio']:.3g} ({samples} samples): the "
        f"speed-up saturates at about {found['ratio']:.0f} samples per step, or {nodes:.0f} nodes of {batch_size:g} "
        f"each; gradients may be delayed by about {nodes:.0f} steps of {batch_size:g} samples"
    )
    out.print("  an estimate of the order of magnitude, since training changes M (Stich, Mohtashami, Jaggi 2021)")
