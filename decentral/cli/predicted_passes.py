"""`decentral explain FILE --link BANDWIDTH`: predict the sync interval and memory of asynchronous streams."""

from collections.abc import Sequence
from math import inf
from typing import TYPE_CHECKING, Any

from decentral.cli.predicted_steps import PredictionRequest
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.experiment.preparation.prepared_run import PreparedRun


def predict_passes(
    request: PredictionRequest, prepared: "Sequence[PreparedRun]", steps: dict[str, Any] | None
) -> dict[str, Any] | None:
    """Return the prediction as a document; None if no method has asynchronous streams.

    Args:
        steps: what `predict_steps` has returned, which has the time of a step if the request has none.

    Raises:
        ConfigError: a size is given, and no method has such streams.
    """
    from decentral.experiment.prediction.plan import predict_pass

    parameters = request.parameters or len(prepared[0].meta_vector())
    step_s = request.compute_s if steps is None else steps["methods"][0]["compute_s"]
    assert step_s is not None
    line = request.rate_bit_s or inf, request.latency_s
    predictions = {method.label: predict_pass(method, parameters, step_s, *line) for method in prepared}
    rows = [{"name": name, **each._asdict()} for name, each in predictions.items() if each is not None]
    if not rows and request.parameters is not None:
        raise ConfigError("found --parameters, which is for asynchronous `streaming`; add -s algorithm=streaming")
    return {"parameters": parameters, "step_s": step_s, "methods": rows} if rows else None


def print_passes(document: dict[str, Any]) -> None:
    """Print what `predict_passes` returned."""
    from decentral.experiment.report.quantities import format_value, in_bytes

    stdout().print(
        f"\nstreams of {document['parameters']:,} parameters, with steps of {document['step_s']:.3g} s and one idle "
        "core per rank:"
    )
    rows = [
        (
            row["name"],
            str(row["bits"]),
            f"{row['pass_steps']:.1f}",
            row["limit"],
            format_value(in_bytes, row["main_memory_bytes"]),
            format_value(in_bytes, row["gpu_bytes"]),
        )
        for row in document["methods"]
    ]
    print_table(("method", "bits", "steps per sync", "limited by", "CPU memory", "GPU memory"), rows)
