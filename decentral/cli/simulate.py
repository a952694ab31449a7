"""`decentral simulate FILE`: run the experiment's own method in the lockstep simulator, in this process."""

from decentral.cli.imports import import_without_collection
from decentral.cli.options import AsJson, File, From, Out, Overrides, Resume
from decentral.cli.train import report_run
from decentral.experiment.report.progress import show_progress


def simulate(
    file: File, set_: Overrides = None, out: Out = None, resume: Resume = None, from_: From = None, json: AsJson = False
) -> None:
    """Simulate the experiment's main method in one process; the models are bitwise equal to those of `train`."""
    with import_without_collection():
        from decentral.config.loading import load_experiment
        from decentral.experiment.launching import ranks, resuming
        from decentral.experiment.simulation import simulate_experiment

    overrides = set_ or []
    loaded = load_experiment(file, overrides)
    ranks.refuse_separate_jobs(None, ranks.ONE_SIMULATOR_REMEDY)
    with show_progress(loaded.experiment.rounds) as progress:
        command = ranks.format_command("simulate", file, overrides)
        folder = simulate_experiment(loaded, out, command, progress, resuming.parse_resume_point(resume, from_, out))
    report_run(folder, json)
