"""How a job ends: its one cause, each rank's fate, and who is to save the model. Ranks and supervisors share it."""

import json
from collections.abc import Collection
from contextlib import suppress
from enum import StrEnum
from socket import gethostname
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.health.announcements import name_output
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import is_first_to_ask, propose, read_values


class Cause(NamedTuple):
    """Why a job ends."""

    exit_code: int  # 0 for success
    text: str = ""
    rank: int | None = None  # whose error it is; None if a supervisor has ended the job


class Fate(StrEnum):
    """What has become of a rank's latest process."""

    RUNS = "runs"  # or has died without a word
    RESTARTED = "restarted"  # it was started for the running job, and has not ended
    FINISHED = "finished"  # it has trained to the end
    MINORITY = "minority"  # it has trained to the end, in a part that is not the job
    EARLY = "early"  # its script has ended while the others train on
    TROUBLE = "trouble"  # its host cannot go on, as with a full disk or after a signal
    FAILED = "failed"  # by an error that counts as its host's own, and after which it may be started again


class Exit(NamedTuple):
    """A rank's fate, and words for it that follow the rank's name, such as `has a full disk`."""

    fate: Fate = Fate.RUNS
    reason: str = ""


class Rules(NamedTuple):
    """What the supervisors learn from the ranks about their job."""

    is_script: bool = False
    survives: bool = True
    has_independent_hosts: bool = False
    timeout_s: float | None = None


class Ending:
    """Reads and writes how a job ends. The methods raise StoreError if the store is gone, unless they say otherwise.

    Args:
        store: the store that all ranks share with their supervisors.
        run: in a comparison, whose runs end one by one, the number of the run.
    """

    def __init__(self, store: Store, run: int = 0) -> None:
        self._store = store
        self._prefix = f"ending/{run}/"

    def _read(self, key: str) -> str | None:
        (text,) = read_values(self._store, [self._prefix + key])
        return text

    def read_attempt(self) -> int:
        """Return how often supervisors have started all ranks again. Each attempt ends for a cause of its own."""
        return int(self._read("attempt") or 0)

    def begin_attempt(self, number: int) -> None:
        """Record that all ranks start again, after all of the last attempt have ended."""
        self._store.set(self._prefix + "attempt", str(number))

    def _name_cause(self) -> str:
        return f"cause/{self.read_attempt()}"

    def decide(self, cause: Cause) -> None:
        """End the job for a cause, unless it has one already. This does nothing if the store is gone."""
        with suppress(StoreError):  # the store may have ended with its process; the others then see closed links
            propose(self._store, self._prefix + self._name_cause(), json.dumps(cause))

    def read_cause(self) -> Cause | None:
        """Return why the job ends; None while it runs, or if the store is gone."""
        with suppress(StoreError):
            if text := self._read(self._name_cause()):
                return Cause(*json.loads(text))
        return None

    def find_failure(self) -> Cause | None:
        """Return the cause if it is the error of a rank, and None otherwise."""
        cause = self.read_cause()
        return None if cause is None or cause.rank is None else cause

    def claim_report(self, code: int) -> bool:
        """Return whether this process is to print why the job ends with an exit code.

        Of the supervisors and ranks that write to one terminal or file, only the first to ask gets True.
        """
        with suppress(StoreError):
            return is_first_to_ask(self._store, f"{self._prefix}told/{name_output()}/{code}")
        return True  # without the store, every process prints the reason

    def report_exit(self, rank: int, fate: Fate, reason: str = "") -> None:
        """Record the fate of a rank. The rank or its supervisor calls this."""
        self._store.set(f"{self._prefix}exits/{rank}", json.dumps([fate, reason]))
        if fate is Fate.FINISHED:
            self._store.set(self._prefix + "finished", gethostname())

    def read_exit(self, rank: int) -> Exit:
        """Return the fate of a rank's latest process."""
        if (text := self._read(f"exits/{rank}")) is None:
            return Exit()
        fate, reason = json.loads(text)
        return Exit(Fate(fate), reason)

    def read_finished_host(self) -> str:
        """Return a host on which a rank has trained to the end; empty if there is none. No rank starts after that."""
        return self._read("finished") or ""

    def report_failure(self, rank: int, version: int) -> None:
        """Record that an error of its own has ended a rank, whose `Liveness` version is now `version`."""
        self._store.append(self._prefix + "failures", f"{rank} {version}\n")  # type: ignore[attr-defined]

    def list_failures(self) -> Collection[tuple[int, int]]:
        """Return the arguments of all calls of `report_failure`."""
        lines = (self._read("failures") or "").splitlines()
        return {(int(rank), int(version)) for rank, version in map(str.split, lines)}

    def report_last_step(self) -> None:
        """Record that the job takes no further step, so that ranks which try to rejoin give up."""
        self._store.set(self._prefix + "over", "1")

    def is_training_over(self) -> bool:
        """Whether a rank has called `report_last_step`."""
        return self._read("over") is not None

    def request_stop(self) -> None:
        """Ask the ranks to end their training, for `decentral stop`."""
        self._store.set(self._prefix + "stop", "1")

    def is_stop_requested(self) -> bool:
        """Whether `request_stop` has been called."""
        return self._read("stop") is not None

    def name_saver(self, rank: int) -> None:
        """Record that `rank` is to save the model, so that the job does not succeed before that rank has finished."""
        self._store.set(self._prefix + "saver", str(rank))

    def find_unfinished_saver(self) -> int | None:
        """Return the rank that `name_saver` has named, unless it has finished."""
        saver = self._read("saver")
        return None if saver is None or self.read_exit(int(saver)).fate is Fate.FINISHED else int(saver)

    def offer_last_model(self, offer: str) -> None:
        """Publish where a rank that rejoins too late can fetch the job's last model."""
        self._store.set(self._prefix + "last model", offer)

    def find_last_model(self) -> str | None:
        """Return what `offer_last_model` has published, or None."""
        return self._read("last model")

    def publish_rules(self, rules: Rules) -> None:
        """Tell the supervisors the job's rules. Each rank calls this when it joins the job."""
        if not self.has_rules():
            self._store.set(self._prefix + "rules", json.dumps(rules))

    def has_rules(self) -> bool:
        """Whether a rank has called `publish_rules`."""
        return self._read("rules") is not None

    def read_rules(self) -> Rules:
        """Return the job's rules; the defaults until a rank has published them."""
        text = self._read("rules")
        return Rules() if text is None else Rules(*json.loads(text))

    def report_survivable(self, is_survivable: bool) -> None:
        """Record whether a script without `survive` could have it, judging by what it has done so far."""
        self._store.set(self._prefix + "survivable", "1" if is_survivable else "0")

    def is_survivable(self) -> bool:
        """Whether the latest call of `report_survivable` has said so."""
        return self._read("survivable") == "1"
