"""Keeps the result of each run of a comparison in a small file, so that `--resume` repeats none.

The runs of the compared methods and the trials that tune them all go through `FinishedRuns.find_or_run`.
"""

import json
import shutil
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path

from decentral.config.earlier_defaults import spell_as_earlier
from decentral.config.notices import print_stderr
from decentral.experiment.comparison.fingerprints import fingerprint_runs
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.preparation.simulator_setup import fingerprint_link_matrices
from decentral.experiment.results.inputs import DATA, Inputs, describe_doubt, has_user_changes, mark_unverified
from decentral.experiment.results.method_result import SeedResult
from decentral.experiment.results.privacy_ledger import LEDGER_FILE, copy_void_reasons
from decentral.experiment.results.run_folder import create_attempt_folder, lock_among_ranks, read_start, write_json

RESULT_FILE = "result.json"
_IGNORED_KEYS = {
    "name",
    "label",
    "seeds",
    "real_seeds",
    "algorithm",
    "topology",
    "optimizer",
    "compare",
    "baselines",
    "limit",
    "tune",
}
"""Keys of the experiment that do not affect a single run, or that the run's own method and seed replace."""


@dataclass
class FinishedRuns:
    """The results of finished runs in the subfolders of a folder, each with digests of its settings, data and code.

    Args:
        where: a text that tells where the runs take place, such as "simulated" or the settings of a network lab. It is
            only a part of the digest, so that a result from another place is not reused.
        writes: whether this process reads and writes the files; exactly one process does.
        broadcast: called as broadcast(key, text) by all processes; returns the text of the process that `writes`.
        meet: called with a key by all processes; returns when all have called it.
    """

    folder: Path
    where: str
    writes: bool = True
    broadcast: Callable[[str, str], str] = lambda _key, text: text
    meet: Callable[[str], object] = lambda _key: None
    _code: dict[str, str] = field(default_factory=dict, init=False)
    _attempt: Path | None = field(default=None, init=False)

    def find_or_run(self, name: str, prepared: PreparedRun, run: Callable[[], SeedResult]) -> SeedResult:
        """Return the result in the subfolder `name` if it has the same inputs; otherwise call `run` and store that.

        A result of another release, or without fingerprints, is kept but marked as `unverified`.
        `run` calls `set_aside` before it writes, and after all that may refuse it.

        All processes call this together, and all get the result of the process that `writes`.
        """
        path = self.folder / name / RESULT_FILE
        digest = self._digest(prepared)
        stored = self._read_result(path, digest, prepared) if self.writes else ""
        stored = self.broadcast(f"finished/{name}", stored)
        if stored:
            return SeedResult.model_validate_json(stored)
        self.fingerprint([prepared])  # now, since the user may edit a file during the run
        result = run()
        if self.writes:
            inputs = self.fingerprint([prepared])
            write_json(path, {"settings": digest, "inputs": inputs, "result": result.model_dump(mode="json")})
        return SeedResult.model_validate_json(self.broadcast(f"result/{name}", result.model_dump_json()))

    def set_aside(self, name: str) -> None:
        """Move a finished run in the subfolder `name` to the same place in `FOLDER.attempt-N`; all processes call this.

        The privacy ledger stays, since privacy that is spent stays spent.
        """
        if self.writes:
            self._move_aside(name)
        # Only now can the others tell that they have a disk of their own: the run's models are still there.
        self.broadcast(f"aside/{name}", "")
        if not self.writes:
            self._move_aside(name)
        self.meet(f"aside/{name}/all")  # so that no process takes the new run's files for the old one's

    def _move_aside(self, name: str) -> None:
        """Move what this process sees of a finished run. Only the disk of the process that `writes` has its result."""
        run = self.folder / name
        if not run.exists():
            return
        with lock_among_ranks(self.folder):
            if not any((run / mark).exists() for mark in (RESULT_FILE, "models")):
                return
            if self.writes and not read_start(self.folder):  # the limit's runs follow a step time that is measured anew
                (run / RESULT_FILE).unlink(missing_ok=True)
                return
            if self._attempt is None:
                self._attempt = create_attempt_folder(self.folder)
                print_stderr(f"runs of other settings, data or code are repeated; the old ones go to {self._attempt}")
            kept = self._attempt / name
            kept.mkdir(parents=True, exist_ok=True)
            copy_void_reasons(run, kept)
            # The result goes first, so that an interrupted move leaves no run that counts as finished.
            for path in sorted(run.iterdir(), key=lambda path: path.name != RESULT_FILE):
                if path.name != LEDGER_FILE:
                    with suppress(FileNotFoundError):  # on a disk without locks, another rank may have moved it
                        shutil.move(path, kept)

    def fingerprint(self, runs: Sequence[PreparedRun], known: Iterable[str] = ()) -> Inputs:
        """Return the fingerprints of some runs. Code keeps its first one: an edit changes no imported module."""
        inputs = fingerprint_runs(runs, known)
        self._code = {name: digest for name, digest in inputs.items() if not name.startswith(DATA)} | self._code
        return inputs | self._code

    def _read_result(self, path: Path, digest: str, prepared: PreparedRun) -> str:
        """Return a stored result as JSON; empty if the file is missing or damaged, or is of other inputs."""
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):  # a damaged file may hold any JSON
            stored = json.loads(path.read_text())
            is_same = stored["settings"] == digest
            recorded = stored.get("inputs", {})
            present = self.fingerprint([prepared], recorded)
            if is_same and not has_user_changes(recorded, present):
                doubt = describe_doubt(recorded, present)
                return mark_unverified(SeedResult(**stored["result"]), doubt).model_dump_json()
        return ""

    def _digest(self, prepared: PreparedRun) -> str:
        """Return a hash of a run's settings. Stored results count only while this stays the same."""
        experiment = prepared.experiment
        task = prepared.task
        experiment_settings = experiment.model_dump_json(exclude=_IGNORED_KEYS, exclude_defaults=True)
        method = replace(prepared.method, label="", baseline=False)
        run_settings = (method, task.seed, len(task.data.train_targets))
        text = repr((self.where, experiment_settings, run_settings, fingerprint_link_matrices(experiment)))
        text = spell_as_earlier(text, method.algorithm.model_dump())
        return sha256(text.encode()).hexdigest()[:16]
