"""What all supervisors of an experiment share. The roles are in `supervised.py` and `newcomer.py`."""

import socket
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import ClassVar

from decentral.config import Experiment
from decentral.config.notices import print_stderr
from decentral.errors import ConfigError, LostNeighborError
from decentral.experiment.launching import ranks
from decentral.experiment.launching.ranks import Invocation
from decentral.experiment.launching.running_job import JOB_FILE, RunningJob, add_addresses, advise_join
from decentral.experiment.preparation.same_inputs import list_settings
from decentral.experiment.results.run_folder import adopt_run_folder
from decentral.experiment.run import experiment_digest
from decentral.runtime.launch.launchers.detection import SUPERVISED_ALONE, LaunchedRank
from decentral.runtime.launch.launchers.torchrun import JobOutcome
from decentral.runtime.launch.nodes.counting import list_ranks
from decentral.runtime.launch.supervision.independent_ranks import Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.supervise import Command, Joining, Program, supervise
from decentral.runtime.planning.method_loading import can_return


class SupervisedExperiment(Program):
    """An experiment as the program of a supervisor.

    Attributes:
        invocation, folder: the ranks' command line and run folder, which are known when they start, at the latest.
        advises_join: whether the line about a lost node says how to bring it back.
    """

    invocation: Invocation
    folder: Path
    supervisor: Supervisor
    advises_join: ClassVar[bool] = True

    def take(self, experiment: Experiment, ranks_per_node: int) -> None:
        """Set the attributes that follow from the experiment."""
        self.experiment = experiment
        self.transport = experiment.transport
        self.digest = experiment_digest(experiment)
        self.settings = list_settings(experiment)
        self.starting = list_ranks(self.transport.list_starting_nodes(experiment.nodes), ranks_per_node)
        self.places = experiment.nodes * ranks_per_node
        self.restarts = self.transport.restarts
        self.notify = print_stderr

    def run(self, launched: LaunchedRank | None = None, joining: Joining | None = None) -> None:
        """Supervise the ranks, and raise JobFailedError if they or the job fail."""
        outcome = supervise(self, launched, joining)
        ranks.raise_on_failure(outcome, self.invocation, self.folder)

    def check_job(self, job: JobStore, where: str, launched: LaunchedRank | None) -> None:  # noqa: ARG002
        is_returning = launched is None or job.was_linked(self.starting[launched.rank])
        if is_returning and not can_return(self.experiment):
            name = self.experiment.algorithm.name
            raise ConfigError(f"nodes of {name} cannot rejoin; the job continues without them")

    def explain_over(self, where: str) -> ConfigError:
        return explain_ended_job(where)

    def build_command(self, supervisor: Supervisor, variables: Mapping[str, str]) -> Command:
        """Return the command of the ranks, which get the further `variables`."""
        self.supervisor = supervisor
        words = [sys.executable, "-m", "decentral", *self.invocation.list_arguments(self.folder)]
        advice = advise_join(self.experiment, self.folder) if self.advises_join else ""
        return Command(words, {**ranks.build_rank_variables(self.experiment), **variables}, advice)


class OneOfSeveral(SupervisedExperiment):
    """A supervisor beside others, which may be on other hosts."""

    def build_own_command(self, supervisor: Supervisor, local_size: int | None) -> Command:
        """Return the command of the ranks; this host has `local_size` ranks, or None if that is not known."""
        variables = {SUPERVISED_ALONE: "1"}
        if local_size:
            variables["LOCAL_WORLD_SIZE"] = str(local_size)
        supervisor.on_linked = partial(add_addresses, self.folder)
        return self.build_command(supervisor, variables)

    def conclude(self, job: JobStore, outcome: JobOutcome) -> JobOutcome:
        """Let the job's first error be printed once on each host, by the first process that claims the report."""
        ending = job.open_ending()
        failure = ending.find_failure()
        if failure is None or failure.exit_code != outcome.code:
            return outcome
        return JobOutcome(outcome.code, failure.text, is_reported=not ending.claim_report(outcome.code))


def receive_job(job: JobStore, who: str) -> RunningJob:
    """Wait for the job's description, which node 0 publishes; `who` names this process in the error."""
    if (text := job.read_description(waits=True)) is None:
        raise LostNeighborError(f"{who} received no run folder from node 0; see the output of rank 0")
    return RunningJob.model_validate_json(text)


def adopt_job(job: JobStore, running: RunningJob) -> None:
    """Create the job's run folder on this host, and write the job's description there unless node 0 has."""
    adopt_run_folder(running.folder, running.start, resumes="--resume" in running.options)
    if running.machine != socket.gethostname() or not (running.folder / JOB_FILE).exists():
        running.model_copy(update={**job.address._asdict(), "working_folder": Path.cwd()}).write()


def explain_ended_job(where: str, alternative: str = "") -> ConfigError:
    """Build the error for a job that has ended; `alternative` is a clause with another possible cause."""
    return ConfigError(f"the job {where} has ended{alternative}; `decentral train --resume` resumes from a checkpoint")
