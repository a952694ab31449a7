"""Where a run goes on, by `--resume`, `--from` and `--continue`, and how the ranks agree on that."""

from pathlib import Path

from decentral.config.notices import print_stderr
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.store import CheckpointStore
from decentral.experiment.jobs.ranks import is_launched_by_decentral
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.run_folder import lock_run_folder, move_run_aside
from decentral.experiment.resume import ResumePoint, select_checkpoint
from decentral.runtime.launch.detection import count_restarts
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


def agree_on_resume_point(world: World, resume_point: ResumePoint | None) -> ResumePoint | None:
    """Return the checkpoint that rank 0 selects, the same on all ranks.

    Raises:
        ConfigError: there is no such checkpoint.
    """

    if resume_point is None:
        return None
    own = select_checkpoint(resume_point).checkpoint if world.rank == 0 and not world.returns else None
    return ResumePoint(resume_point.run_folder, world.broadcast_text("from", own or ""))


def find_begun_run(out: Path | None, continues: bool) -> ResumePoint | None:
    """Return the newest checkpoint of the run in `out`, which is to go on; None if it has to begin.

    Args:
        continues: whether `--continue` was given, or torchrun has started the ranks again.

    Raises:
        ConfigError: `--continue` without `--out`, or the run has ended and left no checkpoint.
    """

    if not continues:
        return None
    if out is None:
        raise ConfigError("--continue without --out; give the run folder with --out RUN")
    if not (out / "started.json").exists():
        return None
    if rounds := CheckpointStore(out).list_rounds():
        print_stderr(f"started again: the run goes on from round {rounds[-1]}")
        return ResumePoint(out, f"round-{rounds[-1]}")
    if (out / COMPARISON_FILE).exists():
        raise ConfigError(f"the run in {out} is complete, and has no checkpoint to go on from; give another --out")
    return None


def clear_begun_run(out: Path | None, continues: bool) -> None:
    """Move aside what an attempt without a checkpoint has left in `out`, so that the run can begin anew there."""

    if continues and out is not None and (out / "started.json").exists():
        with lock_run_folder(out):
            kept = move_run_aside(out)
        print_stderr(f"started again: without a checkpoint the run begins anew; {kept} has the last attempt")


def agree_on_begun_run(world: World, out: Path | None, continues: bool) -> ResumePoint | None:
    """Return what rank 0 finds by `find_begun_run`, the same on all ranks; without a checkpoint it clears the folder.

    After a restart by torchrun, a run with `--out` always continues.
    """

    continues = continues or (out is not None and count_restarts() > 0)
    if not continues:
        return None
    found = find_begun_run(out, continues) if world.rank == 0 else None
    if world.rank == 0 and found is None:
        clear_begun_run(out, continues)
    checkpoint = world.broadcast_text("begun run", found.checkpoint or "" if found is not None else "")
    return ResumePoint(out, checkpoint) if checkpoint and out is not None else None
