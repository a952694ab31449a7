"""Keeps the result of each run of a comparison in a small file, so that `--resume` repeats none."""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path

from decentral.experiment.results.method_result import SeedResult
from decentral.experiment.results.run_folder import write_json
from decentral.experiment.setup.preparation import PreparedRun
from decentral.experiment.setup.simulator_setup import fingerprint_link_matrices

RESULT_FILE = "result.json"
_OF_OTHER_RUNS = {"name", "seeds", "algorithm", "topology", "optimizer", "compare", "baselines", "limit", "tune"}


@dataclass
class FinishedRuns:
    """The runs below a folder.

    Args:
        where: what else all results depend on, such as the links of a lab.
        writes: whether this process has the results; one does.
        broadcast: called as broadcast(key, own); returns the text of that process.
    """

    folder: Path
    where: str
    writes: bool = True
    broadcast: Callable[[str, str], str] = lambda _key, own: own

    def find_or_run(self, name: str, prepared: PreparedRun, run: Callable[[], SeedResult]) -> SeedResult:
        """Return the result in the folder `name`; all processes perform the run unless that is of the same settings."""
        path = self.folder / name / RESULT_FILE
        digest = self._digest(prepared)
        text = ""
        if self.writes:
            with suppress(OSError, ValueError, KeyError, TypeError):  # what cannot be read is made again
                kept = json.loads(path.read_text())
                text = SeedResult(**kept["result"]).model_dump_json() if kept["settings"] == digest else ""
            if not text:
                path.unlink(missing_ok=True)
        if text := self.broadcast(f"finished/{name}", text):
            return SeedResult.model_validate_json(text)
        result = run()
        if self.writes:
            write_json(path, {"settings": digest, "result": result.model_dump(mode="json")})
        return SeedResult.model_validate_json(self.broadcast(f"result/{name}", result.model_dump_json()))

    def _digest(self, prepared: PreparedRun) -> str:
        experiment = prepared.experiment
        task = prepared.task
        common = experiment.model_dump_json(exclude=_OF_OTHER_RUNS, exclude_defaults=True)
        own = replace(prepared.method, label="", baseline=False), task.seed, len(task.data.train_targets)
        return sha256(repr((self.where, common, own, fingerprint_link_matrices(experiment))).encode()).hexdigest()[:16]
