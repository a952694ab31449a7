"""`decentral chaos FILE`: train while processes are killed and stopped at random, and say what it cost."""

from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.cli.console import print_json, report_error
from decentral.cli.options import AsJson, File, Out, Overrides
from decentral.config.notices import print_stderr
from decentral.errors import JobFailedError
from decentral.experiment.report.console import print_table, stdout
from decentral.runtime.events import log_consensus_step

if TYPE_CHECKING:
    from decentral.experiment.chaos.outcome import ChaosOutcome


def chaos(
    file: File,
    set_: Overrides = None,
    kills: Annotated[int, typer.Option("--kills", min=1, metavar="N", help="Number of faults.")] = 20,
    every: Annotated[
        float, typer.Option("--every", min=0.1, metavar="S", help="Mean seconds between two faults.")
    ] = 30.0,
    freezes: Annotated[
        float,
        typer.Option(
            "--freezes",
            min=0,
            max=1,
            metavar="FRACTION",
            help="Fraction of faults that freeze a process instead of killing it.",
        ),
    ] = 0.0,
    frozen: Annotated[
        float, typer.Option("--frozen", min=0.1, metavar="S", help="Seconds that a process stays frozen.")
    ] = 10.0,
    seed: Annotated[int, typer.Option("--seed", min=0, metavar="N", help="Seed of the faults.")] = 0,
    out: Out = None,
    json: AsJson = False,
) -> None:
    """Train on this machine while processes are killed at random, and report the cost to the other nodes.

    A killed process restarts with a neighbor's model.
    """
    from decentral.config.loading import load_experiment
    from decentral.experiment.chaos.faults import FaultPlan, ProcessFaults
    from decentral.experiment.chaos.invariants import find_violations
    from decentral.experiment.chaos.outcome import OUTCOME_FILE, measure_outcome
    from decentral.experiment.launching import ranks, supervised
    from decentral.experiment.preparation.consensus_steps import load_consensus_steps, write_consensus_steps
    from decentral.experiment.preparation.node_ranks import refuse_several_ranks
    from decentral.experiment.preparation.prepared_run import check_transport_support, prepare_main_method
    from decentral.experiment.results.round_log import FOLDER_VARIABLE, has_begun
    from decentral.experiment.results.run_folder import create_run_folder, lock_run_folder, write_json
    from decentral.runtime.planning.method_loading import can_return

    overrides = ["transport.survive=true", *(set_ or [])]
    if can_return(load_experiment(file, overrides).experiment):
        overrides.insert(0, f"transport.restarts={min(kills, 1000)}")
    loaded = load_experiment(file, overrides)
    experiment = loaded.experiment
    with loaded.document.locate_errors(), ranks.check_before_launch(None, experiment):
        refuse_several_ranks(experiment, "chaos")
        steps = load_consensus_steps(None, log=log_consensus_step)
        prepared = prepare_main_method(experiment, steps)
        check_transport_support(prepared)
    folder = create_run_folder(out, experiment.name)
    rounds = folder / "rounds"
    rounds.mkdir()
    faults = ProcessFaults(FaultPlan(kills, every, seed, freezes, frozen), experiment.nodes, partial(has_begun, rounds))
    invocation = ranks.Invocation("train", file, overrides)
    code = 0
    with lock_run_folder(folder):
        write_consensus_steps(steps, folder)
        try:
            supervised.supervise_all(invocation, experiment, folder, {FOLDER_VARIABLE: str(rounds)}, faults.disturb)
        except JobFailedError as error:
            code = report_error(error)
        finally:
            faults.close()
        outcome = measure_outcome(rounds, experiment.nodes, faults.faults, code)
        outcome.violations = [] if code else find_violations(folder, rounds, prepared.algorithm, faults.pids)
        write_json(folder / OUTCOME_FILE, outcome.model_dump(mode="json"))
    if not code and len(faults.faults) < kills:
        print_stderr(f"the run has ended after {len(faults.faults)} of {kills} faults; raise rounds, or lower --every")
    if json and not code:
        print_json(outcome.model_dump(mode="json"))
    elif not json:
        _print_outcome(outcome)
        stdout().print(f"recorded in {folder}", soft_wrap=True)
    if code or outcome.violations:
        raise typer.Exit(code or 1)


def _print_outcome(outcome: "ChaosOutcome") -> None:
    def seconds(value: float | None) -> str:
        return "–" if value is None else f"{value:.1f} s"

    rows = [
        [f"{fault.at_s:.0f} s", fault.kind, str(fault.node), seconds(fault.pause_s), seconds(fault.back_s)]
        for fault in outcome.faults
    ]
    print_table(["At", "Fault", "Node", "Longest pause of another node", "Rejoined after"], rows)
    stdout().print(
        f"{len(outcome.faults)} faults in {outcome.seconds:.0f} s; goodput {outcome.goodput:.0%}: the steps taken, "
        f"relative to a run without faults at {1e3 * outcome.step_s:.0f} ms per step"
    )
    if not outcome.exit_code:
        stdout().print("\n".join(f"violated: {line}" for line in outcome.violations) or "all invariants hold")
