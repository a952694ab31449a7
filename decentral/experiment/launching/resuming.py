"""Choose the run folder and the checkpoint from the options `--resume`, `--from` and `--continue`.

The hosts of a job need not share a disk. So the nodes meet and tell their checkpoints, node 0 chooses among them, and
the other nodes adopt the choice.
"""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path

from decentral.config import Experiment
from decentral.config.notices import print_stderr
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.resume import ResumePoint, select_checkpoint
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.launching.ranks import is_launched_by_decentral
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.run_folder import (
    adopt_run_folder,
    create_run_folder,
    format_start,
    lock_run_folder,
    move_run_aside,
    read_start,
)
from decentral.runtime.launch.launchers.detection import count_restarts
from decentral.runtime.launch.world import World


def parse_resume_point(resume: Path | None, checkpoint: str | None, out: Path | None) -> ResumePoint | None:
    """Return the checkpoint that `--resume` and `--from` select; None without `--resume`.

    Raises:
        ConfigError: the options contradict each other.
    """

    if resume is None:
        if checkpoint is not None:
            raise ConfigError(f"--from {checkpoint} without --resume; give the run folder with --resume RUN")
        return None
    if out is not None and not is_launched_by_decentral():
        raise ConfigError(f"--out {out} with --resume {resume}; a run resumes in its own folder, so omit --out")
    return ResumePoint(resume, checkpoint)


def find_begun_run(out: Path | None, continues: bool, rounds: Sequence[int] = ()) -> ResumePoint | None:
    """Return the newest checkpoint of the run in `out` if that run is to continue; None to start from round 0.

    Args:
        continues: whether `--continue` was given, or torchrun has started the ranks again.
        rounds: the rounds for which any host has a checkpoint manifest, ascending; if empty, this host's are read.

    Raises:
        ConfigError: `--continue` without `--out`, or the run has ended and left no checkpoint.
    """

    if not continues:
        return None
    if out is None:
        raise ConfigError("--continue without --out; give the run folder with --out RUN")
    if not rounds and not (out / "started.json").exists():
        return None
    rounds = rounds or CheckpointStore(out).list_rounds()
    if rounds:
        print_stderr(f"restarted: the run resumes from round {rounds[-1]}")
        return ResumePoint(out, f"round-{rounds[-1]}")
    if (out / COMPARISON_FILE).exists():
        raise ConfigError(f"the run in {out} is complete, and has no checkpoint to resume from; give another --out")
    return None


def clear_begun_run(out: Path | None, continues: bool) -> None:
    """Move aside what an attempt without a checkpoint has left in `out`, so that the run can begin anew there."""

    if continues and out is not None and (out / "started.json").exists():
        with lock_run_folder(out):
            kept = move_run_aside(out)
        print_stderr(
            f"restarted: there is no checkpoint, so the run starts from scratch; the last attempt is in {kept}"
        )


def list_checkpoints(out: Path | None, resume_point: ResumePoint | None) -> list[int]:
    """Return the rounds of this host's checkpoints, for `choose_run_folder` on node 0."""
    folder = resume_point.run_folder if resume_point else out
    return CheckpointStore(folder).list_rounds() if folder else []


def choose_run_folder(
    checkpoints: Iterable[Sequence[int]],
    experiment: Experiment,
    out: Path | None,
    resume_point: ResumePoint | None,
    continues: bool,
) -> tuple[Path, ResumePoint | None]:
    """On node 0, choose the job's run folder and the checkpoint to resume from, if any, which may be on any host.

    Args:
        checkpoints: what `list_checkpoints` has returned on each node.

    Raises:
        ConfigError: there is no such checkpoint, or the folder cannot be used.
    """
    rounds = sorted({round for of_node in checkpoints for round in of_node})
    chosen = select_checkpoint(resume_point, rounds) if resume_point else find_begun_run(out, continues, rounds)
    if chosen:
        adopt_run_folder(chosen.run_folder, format_start(), resumes=True)
        return chosen.run_folder, chosen
    clear_begun_run(out, continues)
    return create_run_folder(out, experiment.name), None


def agree_on_start(
    world: World, experiment: Experiment, out: Path | None, resume_point: ResumePoint | None, continues: bool
) -> tuple[Path, ResumePoint | None]:
    """Return the run folder and the checkpoint that rank 0 chooses, and create the folder on every host.

    All ranks call this together. After a restart by torchrun, a run with `--out` always continues.
    """
    if is_launched_by_decentral():  # the parent process has already chosen
        assert out is not None
        return out, resume_point
    checkpoints = world.meet("checkpoints", list_checkpoints(out, resume_point))
    restarts = world.meet("restarts", count_restarts())  # each host counts its own, and torchrun's store may be new
    choice = ""
    if world.rank == 0:
        continues = continues or (out is not None and (world.follows_another or any(restarts.values())))
        folder, chosen = choose_run_folder(checkpoints.values(), experiment, out, resume_point, continues)
        choice = json.dumps([str(folder), chosen.checkpoint if chosen else None, read_start(folder)])
    name, checkpoint, start = json.loads(world.broadcast_text("start", choice))
    folder = Path(name)
    adopt_run_folder(folder, start, resumes=checkpoint is not None)
    return folder, None if checkpoint is None else ResumePoint(folder, checkpoint)
