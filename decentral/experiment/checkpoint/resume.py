"""Builds a run's checkpoint policy, and resumes a run from a checkpoint.

A resumed run of the same experiment gives the same bits as a run that was never stopped. So `validate_checkpoint`
refuses a checkpoint of another experiment, before `restore_run_folder` loads it and resets the run's folder to it.
"""

import json
import shlex
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from decentral.config import Checkpoint, Experiment, KeyPath
from decentral.config.earlier_defaults import list_implied_options
from decentral.config.rates import Refined, needs_rounds
from decentral.config.stored_names import locate
from decentral.config.user_code import digest_user_files
from decentral.errors import ConfigError, Notice
from decentral.experiment.checkpoint.later_results import set_later_results_aside
from decentral.experiment.checkpoint.policy import CheckpointPolicy, RestoredCheckpoint
from decentral.experiment.checkpoint.saveable_state import find_unsaveable_state, refuse_unsaveable
from decentral.experiment.checkpoint.store import CheckpointStore, Manifest
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.preparation.simulator_setup import fingerprint_link_matrices
from decentral.experiment.results.comparison import ClockKind, Evaluation
from decentral.experiment.results.recorded_experiment import has_table_of_0_1
from decentral.experiment.results.run_folder import (
    collect_versions,
    write_run_description,
)
from decentral.experiment.scoring.privacy_claims import fingerprint_public_data
from decentral.runtime.atomic_write import append_line
from decentral.topology import gallery

CHANGEABLE_KEYS = (
    "name",
    "label",
    "rounds",
    "device",
    "vectorize",
    "transport",
    "checkpoint",
    "compare",
    "baselines",
    "seeds",
    "diagnostics",
    "metric",
    "tune",
    "budget_s",
    "limit",
    "target_model",
    "targets",
    "tensorboard",
    "root",
)
"""Keys of an experiment that may differ in a resumed run; the first seed must be the same, and rounds may only grow."""
_BUDGET_KEYS = (("algorithm", "epsilon"), ("algorithm", "noise"))
"""Options of a private method that may differ too, since its ledger charges each round with its own noise."""
_ABSENT = object()
"""Stands for the value of a key that only one of two compared experiments has."""
_SAME_TRAINING = (("route", "letters", "auto"), ("route", _ABSENT, "letters"), ("network", _ABSENT, "all-pairs"))
"""A key, its value in a checkpoint, and one that may follow: the walk is the same, or the run had that value."""


@dataclass(frozen=True)
class ResumePoint:
    """Run and checkpoint named by `--resume RUN --from round-N`; the newest checkpoint by default."""

    run_folder: Path
    checkpoint: str | None = None

    @property
    def round(self) -> int:
        """The round of the named checkpoint, or else of the newest one on this host."""
        if self.checkpoint is None:
            return select_checkpoint(self).round
        return int(self.checkpoint.removeprefix("round-"))

    @property
    def options(self) -> list[str]:
        """The command-line arguments that name this resume point."""
        options = ["--resume", str(self.run_folder)]
        if self.checkpoint:
            options += ["--from", self.checkpoint]
        return options


def select_checkpoint(origin: ResumePoint, rounds: Sequence[int] = ()) -> ResumePoint:
    """Return the resume point with `checkpoint` set to `round-N`: the requested checkpoint, or else the newest.

    Args:
        rounds: the rounds for which any host has a manifest, ascending; by default the rounds on this host.

    Raises:
        ConfigError: there is no such run folder or checkpoint.
    """
    if not rounds and not origin.run_folder.is_dir():
        raise ConfigError(f"--resume {origin.run_folder}: no such run folder")
    round = CheckpointStore(origin.run_folder).select_round(origin.checkpoint, rounds)
    return replace(origin, checkpoint=f"round-{round}")


def validate_checkpoint(origin: ResumePoint, prepared: PreparedRun, nodes: Iterable[int]) -> Manifest:
    """Check that a run can resume from a checkpoint, verify the files that `nodes` need, and return the manifest.

    Raises:
        ConfigError: a file is missing, truncated or changed, or the experiment differs; the message names the key.
    """
    checkpoints = CheckpointStore(origin.run_folder)
    manifest = checkpoints.read_manifest(checkpoints.select_round(origin.checkpoint))
    check_manifest(manifest, prepared)
    checkpoints.verify(manifest, {manifest.find_source(node) for node in nodes})
    warn_of_changes(manifest, prepared)
    return manifest


def check_manifest(manifest: Manifest, prepared: PreparedRun) -> None:
    """Raise ConfigError if a checkpoint belongs to another experiment. The error names the key that differs."""
    _check_same(manifest, prepared)
    _check_same_matrices(manifest, prepared.experiment)


def warn_of_changes(manifest: Manifest, prepared: PreparedRun) -> None:
    """Warn if torch, numpy, the device or the user's code has changed since the checkpoint, as results may differ."""
    consequence = "results may not be bitwise identical to those of an uninterrupted run"
    now = collect_versions()
    for package in ("torch", "numpy"):
        before = manifest.versions.get(package)
        if before != now.get(package):
            difference = f"{package} {now.get(package)} here, {before} in the checkpoint"
            warnings.warn(f"{difference}: {consequence}", stacklevel=3)
    device = prepared.task.device.type
    if manifest.device not in (None, device):
        difference = f"device: {prepared.task.device_name} is {device} here, {manifest.device} in the checkpoint"
        warnings.warn(f"{difference}: {consequence}", Notice, stacklevel=3)
    code = _digest_user_code(prepared)
    if changed := [name for name, digest in code.items() if manifest.code.get(name, digest) != digest]:
        files = ", ".join(sorted(changed)[:5])
        if len(changed) > 5:
            files += f" and {len(changed) - 5} more files"
        warnings.warn(
            f"changed since the checkpoint: {files}; the run continues with the new code", Notice, stacklevel=3
        )


def _digest_user_code(prepared: PreparedRun) -> dict[str, str]:
    """Return the SHA-256 of each of the user's source files, including the file of a custom topology."""
    graph = prepared.method.topology.name
    folder = prepared.experiment.folder
    files = [gallery.find(graph, folder)] if graph.endswith(".py") and prepared.topology else []
    return digest_user_files(folder, files)


def build_checkpoint_policy(
    run: Path, prepared: PreparedRun, clock: ClockKind, command: str, origin: ResumePoint | None = None
) -> CheckpointPolicy | None:
    """Build the checkpoint policy of a run; None for runs that write no checkpoints.

    Args:
        run: the run's folder.
        command: the command that started the run. With `--resume` appended, it tells the user how to go on.
        origin: the checkpoint that the run resumes from, if any.

    Raises:
        ConfigError: as in `is_checkpointed`; or checkpoints would be due, and cannot hold the run's state.
    """
    if not is_checkpointed(prepared, resumes=origin is not None):
        return None
    experiment = prepared.experiment
    manifest = Manifest(
        round=0,
        nodes=experiment.nodes,
        seed=prepared.task.seed,
        clock=clock,
        data=fingerprint_public_data(prepared.task, is_private=prepared.algorithm.is_private),
        graph=prepared.topology.fingerprint if prepared.topology else None,
        schedule=prepared.method.optimizer.schedule.fingerprint,
        matrices=fingerprint_link_matrices(experiment) if clock == "virtual" else {},
        versions=collect_versions(),
        device=prepared.task.device.type,
        code=_digest_user_code(prepared),
        experiment=experiment.model_dump(mode="json"),
    )
    resume = shlex.join(["--resume", str(run)])
    section = experiment.checkpoint
    has_period = section.every is not None or section.every_s is not None
    # Asynchronous methods pause for a checkpoint, so in a simulation the machine's speed would change their results.
    has_timer = not has_period and (clock == "wall" or not prepared.is_asynchronous)
    interval_s = section.interval_s if has_timer else None
    unsaveable = find_unsaveable_state(prepared)
    if unsaveable and prepared.survives and not prepared.unsaveable:
        problem = f"{unsaveable}; a node that rejoins needs that state too: use another optimizer, or turn off survive"
        raise ConfigError(problem, prepared.method.optimizer.path)
    if unsaveable and (has_period or interval_s is not None):
        raise refuse_unsaveable(unsaveable)
    needs_all = not prepared.algorithm.resumes_from_models
    command = f"{command} {resume}"
    return CheckpointPolicy(run, section, manifest, experiment.rounds, command, interval_s, needs_all, not unsaveable)


def is_checkpointed(prepared: PreparedRun, *, resumes: bool = False) -> bool:
    """Return whether a run can write checkpoints. `ddp` cannot, nor can `tree-allreduce` with several ranks in a node.

    Raises:
        ConfigError: such a run is to be checkpointed or resumed, or the interval has the wrong unit.
    """
    section = prepared.experiment.checkpoint
    problem = ""
    if prepared.algorithm.needs_real_processes:
        problem = "DDP runs cannot be checkpointed or resumed; remove this setting, or use algorithm: allreduce"
    elif prepared.is_ddp and prepared.experiment.ranks_per_node != 1:
        name = prepared.method.algorithm.name
        problem = f"{name} is checkpointed only with ranks_per_node: 1; remove this setting, or make each rank a node"
    if problem:
        if section.every is not None or section.every_s is not None or resumes:
            raise ConfigError(problem, section.path or prepared.method.algorithm.path)
        return False
    _check_interval_unit(section, prepared)
    return True


def _check_interval_unit(section: Checkpoint, prepared: PreparedRun) -> None:
    """Raise ConfigError if checkpoints are due after steps but the run lasts for a time, or the other way round."""
    if section.every is not None and prepared.is_timed:
        raise ConfigError(
            f"found every: {section.every}; {prepared.label} runs for duration_s: give every_s, in seconds, instead",
            (*section.path, "every"),
        )
    if section.every_s is not None and not prepared.is_timed:
        how = "takes `rounds` steps per node" if prepared.is_asynchronous else "runs for a number of rounds"
        raise ConfigError(
            f"found every_s: {section.every_s:g}; {prepared.label} {how}, so set `every`, the number of steps between "
            "checkpoints",
            (*section.path, "every_s"),
        )


def restore_run_folder(
    policy: CheckpointPolicy, manifest: Manifest, prepared: PreparedRun, hosted: Sequence[int], command: str
) -> CheckpointPolicy:
    """Reset a run folder to a checkpoint, and return the policy with the checkpoint's contents in `restored`.

    Later checkpoints and the final models are set aside. The folder's file of evaluations is not changed here; the
    evaluations to keep are returned in `restored`.

    Args:
        hosted: the nodes of this process, whose snapshots are read.
        command: the command that resumes the run, which is logged in `resumed.jsonl`.

    Raises:
        ConfigError: a file has changed since it was checked.
    """
    run = policy.run_folder
    experiment = prepared.experiment
    if experiment.ranks_per_node != 1 and (manifest.clock == "wall") != (policy.manifest.clock == "wall"):
        remedy = "resume with the command that started the run"
        raise ConfigError(
            f"simulated nodes have no ranks, so their checkpoints differ from those of real processes; {remedy}",
            ("ranks_per_node",),
        )
    checkpoints = CheckpointStore(run)
    snapshots = {node: checkpoints.read_snapshot(manifest, manifest.find_source(node)) for node in hosted}
    if (change := _describe_changed_edges(manifest, prepared)) is not None:
        # All nodes drop their state about neighbors, because the two ends of an edge must agree on that state.
        snapshots = {node: snapshot.for_another_node() for node, snapshot in snapshots.items()}
        if 0 in hosted:
            warnings.warn(f"{change}, so nodes resume with only their model and optimizer state", Notice, stacklevel=2)
    rows = [row for row in checkpoints.read_metrics(manifest) if _is_evaluated(row, manifest, prepared)]
    set_later_results_aside(run, manifest.round)
    if 0 in hosted:
        _warn_if_finished(manifest.round, prepared)
        write_run_description(run, experiment, prepared.method, prepared.task.seed, prepared.topology)
        _log_resume(run, manifest.round, command)
    clock: ClockKind = manifest.clock if manifest.clock == policy.manifest.clock else "none"
    restored = RestoredCheckpoint(manifest, snapshots, rows)
    return replace(policy, manifest=policy.manifest.model_copy(update={"clock": clock}), restored=restored)


def _describe_changed_edges(manifest: Manifest, prepared: PreparedRun) -> str | None:
    """Return why the nodes' saved state about their neighbors is no longer valid; None if it is still valid."""
    if manifest.nodes != prepared.nodes or not manifest.has_all_nodes:
        return "the checkpoint has a different set of nodes"
    has_survived = manifest.experiment["transport"].get("survive", False)
    is_switched = has_survived != prepared.survives and not prepared.algorithm.passes_tokens
    return "transport.survive has changed since the checkpoint" if is_switched else None


def _warn_if_finished(round: int, prepared: PreparedRun) -> None:
    """Warn about a run with no rounds left."""
    rounds = prepared.experiment.rounds
    if round >= rounds and not prepared.is_timed:
        done = f"all {rounds} rounds are already trained; to continue, set more rounds, such as -s rounds={2 * round}"
        warnings.warn(done, Notice, stacklevel=3)


def _is_evaluated(row: Evaluation, manifest: Manifest, prepared: PreparedRun) -> bool:
    """Whether a row of a checkpoint's evaluations also belongs to the run that resumes from it.

    A shorter run also evaluated after its own last round, and a resumed run that is longer must drop that row.
    """
    if prepared.is_timed or row.round < manifest.experiment["rounds"]:
        return True
    experiment = prepared.experiment
    return row.round % experiment.evaluate_every == 0 or row.round == experiment.rounds


def _log_resume(run: Path, round: int, command: str) -> None:
    line = {
        "from_round": round,
        "at": datetime.now(UTC).isoformat(),
        "command": command,
        "versions": collect_versions(),
    }
    append_line(run / "resumed.jsonl", json.dumps(line))


def _check_same(manifest: Manifest, prepared: PreparedRun) -> None:
    """Raise ConfigError if the settings, the seed, the schedule, the data or the graph differ from the checkpoint's."""
    experiment = prepared.experiment
    _check_same_settings(manifest, prepared)
    needs_same_edges = prepared.algorithm.needs_common_init and not prepared.survives
    change = _describe_changed_edges(manifest, prepared) if needs_same_edges else None
    if change:
        raise ConfigError(f"{change}; {prepared.label} can then resume only with -s transport.survive=true")
    if manifest.seed != prepared.task.seed:
        raise ConfigError(f"found first seed {prepared.task.seed}; the checkpoint has {manifest.seed}", ("seeds", 0))
    if manifest.round > experiment.rounds and not prepared.is_timed:
        raise ConfigError(f"found {experiment.rounds}; the checkpoint needs {manifest.round} or more", ("rounds",))
    schedule = prepared.method.optimizer.schedule
    if needs_rounds(schedule) and manifest.experiment["rounds"] != experiment.rounds:
        raise ConfigError(
            f"found {experiment.rounds}; required: {manifest.experiment['rounds']}, the length of the learning-rate "
            "schedule; a run can be extended only if it set optimizer.schedule.rounds from the start",
            ("rounds",),
        )
    if isinstance(schedule, Refined) and manifest.schedule != schedule.fingerprint:
        problem = f"the factors in {schedule.file} have changed since the checkpoint; restore them, or start a new run"
        raise ConfigError(problem, schedule.path)
    public = fingerprint_public_data(prepared.task, is_private=prepared.algorithm.is_private)
    if manifest.data not in (public, prepared.task.fingerprint):  # earlier releases recorded the second
        problem = "the samples differ from those that the checkpoint was trained on"
        if has_table_of_0_1(manifest.experiment):
            problem += "; release 0.1 read some tables in another way, and such a run must be started anew"
        raise ConfigError(problem, ("data",))
    resizes = manifest.nodes != experiment.nodes
    if prepared.topology is not None and not resizes and manifest.graph not in (None, prepared.topology.fingerprint):
        section = prepared.method.participation
        if section and section.trace:
            raise ConfigError(f"{section.trace} or the graph has changed since the checkpoint", section.path)
        raise ConfigError(
            "the graph or its weights differ from those that the checkpoint was trained on", ("topology",)
        )


def _check_same_settings(manifest: Manifest, prepared: PreparedRun) -> None:
    """Raise ConfigError at the first setting that differs from the checkpoint's, and may not change."""
    experiment = prepared.experiment
    changeable = list(CHANGEABLE_KEYS)
    if prepared.algorithm.resumes_from_models:
        changeable.append("nodes")
    stored = manifest.experiment["algorithm"]
    trained = manifest.experiment | {"algorithm": stored | list_implied_options(stored)}
    for path, before, now in _find_differences(trained, experiment.model_dump(mode="json")):
        if path[0] in changeable or (prepared.algorithm.is_private and path in _BUDGET_KEYS):
            continue
        if before is _ABSENT and _is_default(experiment, path):
            continue  # an earlier release, without the key, did what is the default now
        if (path[-1], before, now) in _SAME_TRAINING:
            continue
        found = _format_value(now)
        required = _format_value(before)
        raise ConfigError(f"found {found}; the checkpoint has {required}, which cannot change", path)


def _format_value(value: object) -> str:
    return "nothing" if value is _ABSENT else json.dumps(value)


def _check_same_matrices(manifest: Manifest, experiment: Experiment) -> None:
    """Raise ConfigError if the clock's files of link rates or latencies have changed since the checkpoint."""
    for key, checksum in fingerprint_link_matrices(experiment).items():
        if manifest.matrices.get(key, checksum) != checksum and manifest.nodes == experiment.nodes:
            values = "the graph's links" if key == "network" else f"the {key} in {getattr(experiment.clock, key)}"
            problem = f"{values} have changed since the checkpoint"
            raise ConfigError(f"{problem}; restore them, or start a new run", ("clock", key))


def _is_default(experiment: Experiment, path: KeyPath) -> bool:
    """Whether an experiment has the default value at a path."""
    section: Any = experiment
    for key in path[:-1]:
        section = section[key] if isinstance(key, int) else getattr(section, str(key))
    field = getattr(type(section), "model_fields", {}).get(path[-1])
    return field is not None and getattr(section, str(path[-1])) == field.get_default(call_default_factory=True)


def _find_differences(before: Any, now: Any, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any, Any]]:
    """Yield the key path, the old value and the new value of each setting that differs between two experiments."""
    if isinstance(before, Mapping) and isinstance(now, Mapping):
        for key in [*before, *(key for key in now if key not in before)]:
            yield from _find_differences(before.get(key, _ABSENT), now.get(key, _ABSENT), (*path, key))
    elif before != now and not _name_same_code(before, now):
        yield path, before, now


def _name_same_code(before: object, now: object) -> bool:
    """Whether two paths lead to one class, as `decentral.optim.Muon` and `decentral.optim.muon.Muon` do."""
    return isinstance(before, str) and isinstance(now, str) and locate(before) == locate(now)
