"""`decentral explain FILE --refine`: run a pilot, and write the learning-rate schedule that its gradients give."""

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from decentral.config.output_files import refuse_existing
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout
from decentral.experiment.report.progress import show_progress

if TYPE_CHECKING:
    from decentral.config import Experiment
    from decentral.experiment.preparation.prepared_run import PreparedRun


def write_refined_schedule(
    experiment: "Experiment", prepared: "PreparedRun", out: Path | None, norm: str | None, smoothing: float | None
) -> dict[str, Any]:
    """Refine a schedule from a pilot run of a method, write it, and describe it as a document.

    Raises:
        ConfigError: bad input, or the file exists or cannot be written.
        DivergedError: the pilot's loss is not finite.
    """
    from decentral.experiment.prediction.pilot import choose_norm, run_pilot
    from decentral.experiment.simulation import configure_torch
    from decentral.optim.schedules import SMOOTHING, Norm, check_refinement, refine_schedule

    path = (out or Path(f"{experiment.name}-schedule.txt")).absolute()
    smoothing = SMOOTHING if smoothing is None else smoothing
    check_refinement(norm or "l2", smoothing)
    refuse_existing(path, force=False, remedy="a run may need it to resume, so give a new file with --out")
    if not os.path.isdir(path.parent):
        raise ConfigError(f"--out: found no folder {path.parent}; create it, or give another file")
    with configure_torch(experiment), show_progress(experiment.rounds) as progress:
        kind = cast(Norm, norm or choose_norm(prepared))
        norms = run_pilot(prepared, kind, progress)
    schedule = refine_schedule(norms, kind, smoothing)
    try:
        schedule.save(path, f"Factors on lr, from {kind} norms of {prepared.run_name}, smoothing {smoothing:g}")
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}; give another file with --out") from error
    return {
        "file": str(path),
        "method": prepared.label,
        "seed": prepared.task.seed,
        "norm": kind,
        "smoothing": smoothing,
        "gradient_norms": norms,
        "factors": list(schedule.factors),
    }


def print_refinement(document: dict[str, Any]) -> None:
    """Print some rounds of a refined schedule, and how to use it."""
    out = stdout()
    norms = document["gradient_norms"]
    factors = document["factors"]
    rounds = sorted({*((len(factors) - 1) * tenth // 10 for tenth in range(11)), factors.index(max(factors))})
    out.print(f"\nlearning-rate schedule refined from a pilot run of {document['method']} at seed {document['seed']}:")
    rows = [(str(round), f"{norms[round]:.3g}", f"{factors[round]:.3f}") for round in rounds]
    print_table(("round", f"{document['norm']} norm of gradients", "factor on lr"), rows)
    setting = shlex.quote(f"optimizer.schedule={document['file']}")
    out.print(f"use it with -s {setting}; lr is then the peak learning rate, so tune it again", soft_wrap=True)
