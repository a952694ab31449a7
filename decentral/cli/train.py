"""`decentral train FILE`: run the experiment's own method on real processes."""

from contextlib import nullcontext

from decentral.cli.console import print_json, print_stderr, show_progress, stdout
from decentral.cli.options import (
    AsJson,
    Continue,
    File,
    From,
    Jitter,
    Latency,
    Loss,
    Netlab,
    Nproc,
    Out,
    Overrides,
    Rate,
    Resume,
    Stragglers,
    Trace,
    TraceRounds,
)
from decentral.cli.privacy import print_run_privacy
from decentral.errors import ConfigError


def train(
    file: File,
    set_: Overrides = None,
    nproc: Nproc = None,
    out: Out = None,
    resume: Resume = None,
    from_: From = None,
    continue_: Continue = False,
    json: AsJson = False,
    straggler: Stragglers = None,
    trace: Trace = False,
    trace_rounds: TraceRounds = None,
    netlab: Netlab = None,
    rate: Rate = None,
    latency: Latency = None,
    jitter: Jitter = None,
    loss: Loss = None,
) -> None:
    """Train on real processes, one per node: as a rank if a launcher started this one, else by starting them here."""
    from decentral.cli import ranks, resuming
    from decentral.cli.netlab import build_lab
    from decentral.cli.straggler import add_straggler_override
    from decentral.cli.trace import parse_trace_rounds, trace_options
    from decentral.config.loading import load_experiment
    from decentral.experiment.compare import Recording
    from decentral.experiment.consensus_steps import load_consensus_steps, write_consensus_steps
    from decentral.experiment.main_method import run_main_method, write_missing_comparison
    from decentral.experiment.preparation import check_cpu_limits, check_transport_support, prepare_main_method
    from decentral.experiment.recorded_experiment import keep_table_rules
    from decentral.experiment.resume import build_checkpoint_policy, select_checkpoint, validate_checkpoint
    from decentral.experiment.run import experiment_digest
    from decentral.experiment.unused_settings import warn_unused_settings
    from decentral.launch.detection import detect_launcher
    from decentral.results.comparison import COMPARISON_FILE
    from decentral.results.run_folder import create_run_folder, lock_run_folder

    overrides, traced = add_straggler_override(set_ or [], straggler), parse_trace_rounds(trace, trace_rounds)
    lab = build_lab(netlab, rate=rate, latency=latency, jitter=jitter, loss=loss)
    loaded = load_experiment(file, overrides)
    experiment = loaded.experiment
    this = detect_launcher()
    command = ranks.format_command("train", file, overrides, trace_options(traced))
    with loaded.document.locate_errors():
        resume_point = resuming.parse_resume_point(resume, from_, out)
        transport = experiment.transport
        if traced and transport.vacant:
            raise ConfigError(
                "--trace needs all nodes from the start; leave it or vacant out", (*transport.path, "vacant")
            )
        if this is None:
            if resume_point is None and (resume_point := resuming.find_begun_run(out, continue_)) is not None:
                resume = out
            experiment = keep_table_rules(experiment, resume)
            with ranks.check_before_launch(nproc, experiment, lab):
                steps = load_consensus_steps(resume, log=print_stderr)
                prepared = prepare_main_method(experiment, steps)
                check_transport_support(prepared, experiment.transport)
                check_cpu_limits(prepared)
                build_checkpoint_policy(resume or out or file, experiment, prepared, "wall", command, resume_point)
                if resume_point:
                    resume_point = select_checkpoint(resume_point)
                    validate_checkpoint(resume_point, experiment, prepared, range(experiment.nodes))
            warn_unused_settings(experiment, simulated=False)
            if resume is None:
                resuming.clear_begun_run(out, continue_)
            folder = resume or create_run_folder(out, experiment.name)
            more = [*(resume_point.options if resume_point else ()), *trace_options(traced)]
            with lock_run_folder(folder):
                write_consensus_steps(steps, folder)
                ranks.launch_job(ranks.Invocation("train", file, overrides, more, json), experiment, folder, lab)
                if experiment.transport.survive and not (folder / COMPARISON_FILE).exists():
                    write_missing_comparison(folder, experiment, command, prepared)
        elif transport.survive and not ranks.is_launched_by_decentral():
            from decentral.cli.supervised import supervise_launched_rank

            ranks.check_nproc(nproc, experiment.nodes, len(transport.vacant))
            warn_unused_settings(experiment, simulated=False)
            invocation = ranks.Invocation("train", file, overrides, trace_options(traced), json)
            folder = supervise_launched_rank(this, invocation, experiment, out, resume_point, continue_)
        else:
            ranks.check_nproc(nproc, experiment.nodes)
            if not ranks.is_launched_by_decentral():
                warn_unused_settings(experiment, simulated=False)
            world = ranks.join_world(this, experiment, experiment_digest(experiment))
            resume_point = resuming.agree_on_resume_point(world, resume_point)
            if resume_point is None and (begun := resuming.agree_on_begun_run(world, out, continue_)) is not None:
                resume_point, resume = begun, out
            folder = (out or resume) if resume else ranks.agree_on_run_folder(world, out, experiment.name)
            owns_folder = world.rank == 0 and not ranks.is_launched_by_decentral()
            with (
                lock_run_folder(folder) if owns_folder else nullcontext(),
                show_progress(experiment.rounds, world.rank == 0) as progress,
            ):
                recording = Recording(folder, experiment, command, progress, writes=world.rank == 0)
                run_main_method(world, recording, resume_point, traced, ranks.choose_log_callback(world), print_stderr)
    if this is not None and (this.rank > 0 or ranks.is_launched_by_decentral()):
        return
    if json:
        from decentral.results.reading import read_comparison

        print_json(read_comparison(folder / COMPARISON_FILE).model_dump(mode="json"))
    else:
        if traced:
            stdout().print(f"traced; decentral trace merge {folder}, or trace summary {folder}")
        print_run_privacy(folder)
        stdout().print(f"recorded in {folder}; decentral report {folder} draws it")
