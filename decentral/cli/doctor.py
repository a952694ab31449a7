"""`decentral doctor`: check whether this machine can run experiments."""

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson
from decentral.errors import MissingEnvironmentError
from decentral.experiment.report.console import stdout

COLORS = {"ok": "green", "missing": "yellow", "broken": "red"}


def doctor(json: AsJson = False) -> None:
    """Check this machine: PyTorch, gloo, MPI, the launcher, shared memory, network lab support and hardware.

    Under a launcher with several ranks, it also checks all hosts of the job: versions, clocks, resource limits and
    links. The exit code is 3 if something that every run needs is broken.
    """
    from decentral.runtime.launch.checks.doctor import examine
    from decentral.runtime.launch.checks.job_doctor import examine_job
    from decentral.runtime.launch.launchers.detection import detect_launcher, is_rank

    launched = detect_launcher() if is_rank() else None  # what is wrong with a launcher's variables is a finding
    job = examine_job(launched) if launched is not None and launched.size > 1 else []
    if launched is not None and launched.rank > 0:
        return
    out = stdout()
    findings = []
    for finding in (*job, *examine()):
        findings.append(finding)
        if not json:
            out.print(f"{finding.verdict:<8}", style=COLORS[finding.verdict], end="", soft_wrap=True)
            out.print(f"{finding.topic:<14} {finding.text}", soft_wrap=True)
    fatal = [finding.topic for finding in findings if finding.is_fatal]
    if json:
        rows = [
            {"topic": f.topic, "verdict": f.verdict, "text": f.text, "required": f.required, **f.facts}
            for f in findings
        ]
        print_json({"ok": not fatal, "findings": rows})
    if fatal and not json:
        raise MissingEnvironmentError(f"{', '.join(fatal)} broken, but every run needs this; see above")
    if fatal:
        raise typer.Exit(MissingEnvironmentError.exit_code)
