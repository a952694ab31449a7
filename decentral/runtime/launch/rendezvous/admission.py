"""Checks that a process belongs to a job: it must have the same secret, experiment and release as node 0.

Processes that meet at torch's store first call `prepare_store` or `enter_store`. These return a part of that store
whose values are encrypted and signed with the secret. Only torchrun's store on several hosts may be used without one. A
process finds out there whether it has the right secret, before it links with any other: so a mistake is named at once,
and disturbs nobody.

Under `survive`, processes meet at their endpoints, where TLS proves the secret. They use those two functions only if
torchrun or the script has a store at MASTER_PORT, through which node 0 then passes its address. With or without
`survive`, `admit` compares experiment and release once the processes have met.

The name of the job's part is drawn anew for each store, but the salt of its signature lies in the store unsigned. So
whoever has read an earlier job with the same secret can write that job's salt, name and values again. Under torchrun,
and with the user's own secret, `attempts.py` makes that useless.
"""

import json
import logging
from collections.abc import Mapping, Sequence
from secrets import token_hex
from threading import Timer

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral import __version__
from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.events import NodeEvent, log_event
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.launch.rendezvous.differences import ALLOW_VARIABLE, allows_changes, find_differences
from decentral.runtime.launch.rendezvous.job_secret import has_common_secret
from decentral.runtime.transport.job_key import agree_on_salt, derive_key
from decentral.runtime.transport.secret import SECRET_VARIABLE, describe_mismatch, find_secret, read_secret
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import select_part
from decentral.runtime.transport.store.signed_store import SignedStore
from decentral.runtime.transport.store.timed_store import wait_for_keys

Settings = Mapping[str, str]
"""The settings of an experiment, by key. If two digests differ, the settings let the error name the difference."""
SCRIPT_DIGEST = 0
"""Stands for the digest of an experiment in the job of a script; `decentral.init` admits its ranks with it."""
NOTICE_S = 30.0
"""Seconds after which a line says for whom a process waits."""
_FITS = "1"  # the verdict on a rank that is admitted; any other verdict is the text of an error
_RETURN_HINT = (
    "; if a job with `survive` is running and this host has a new disk, set MASTER_ADDR to a live host of the job"
)
_PART = "decentral/part"  # holds the name of the job's part of the store
_HAS_SECRET = "decentral/has secret"  # not signed; it only chooses the text of an error


def prepare_store(store: Store, one_machine: bool = False) -> Store:
    """Create the job's part of a store, and return it. Node 0 calls this, and the other ranks call `enter_store`."""
    signed_store = _sign(store, one_machine)
    name = signed_store.compare_set(_PART, "", token_hex(16)).decode()
    store.set(_HAS_SECRET, "no" if read_secret() is None else "yes")
    return select_part(signed_store, name)


def is_prepared(store: Store) -> bool:
    """Whether some job has called `prepare_store` on a store."""
    return bool(store.check([_HAS_SECRET]))


def enter_store(store: Store, who: str, timeout_s: float, is_public: bool = False, one_machine: bool = False) -> Store:
    """Return the job's part of a store, once node 0 has prepared it.

    Args:
        who: names this process in errors, such as `node 3`.
        is_public: whether the store has run before node 0 came, so that a stranger may have prepared it for itself.
        one_machine: whether all ranks are on this machine, so that they can read the user's own secret.

    Raises:
        ConfigError: this process does not have the job's secret.
        LostNeighborError: node 0 did not come in time.
    """
    signed_store = _sign(store, one_machine)
    may_be_another_job = is_public and read_secret() is not None

    def can_stop_waiting() -> bool:
        return not may_be_another_job and is_prepared(store)

    if wait_for_keys(signed_store, [_PART], timeout_s, can_stop_waiting) or signed_store.check([_PART]):
        return select_part(signed_store, signed_store.get(_PART).decode())
    if not is_prepared(store):
        raise explain_absence(who, "node 0")
    raise explain_rejection(who, describe_mismatch(job_has_variable=store.get(_HAS_SECRET) == b"yes"))


def explain_rejection(who: str, mismatch: str) -> ConfigError:
    """Return the error of `who`, whose secret is not the job's. `mismatch` is the result of `describe_mismatch`."""
    return ConfigError(f"{who} was rejected: it has {mismatch}; set the same {SECRET_VARIABLE} for all ranks")


def _sign(store: Store, one_machine: bool) -> Store:
    """Return a view of a store that protects its values with the job's secret; without one, the store itself."""
    if not has_common_secret(one_machine):
        return store
    return SignedStore(store, derive_key(find_secret(), agree_on_salt(store)))


def publish_experiment(store: Store, digest: int, settings: Settings | None = None) -> None:
    """Publish the experiment and the release in the job's part of a store, unless the job has done so before."""
    store.compare_set("admission/settings", "", json.dumps({"release": __version__, "settings": settings or {}}))
    store.compare_set("admission/experiment", "", str(digest))


def runs_experiment(store: Store, who: str, digest: int) -> bool:
    """Whether the job's experiment has this digest. Raises LostNeighborError if node 0 does not publish it in time."""
    return _read(store, "experiment", who, "node 0") == str(digest)


def check_experiment(
    store: Store, who: str, digest: int, settings: Settings | None = None, node: int | None = None
) -> None:
    """Raise ConfigError if the job runs another experiment or release, and post the refusal to the job's hosts.

    Args:
        node: the number of this process's node, if it has one yet.
    """
    if fault := _find_fault(store, who, digest, settings):
        event = NodeEvent(fault) if node is None else NodeEvent(fault, "script_differs", {"node": node})
        Announcements(store, None).post_event(event)
        raise ConfigError(fault)


def _find_fault(store: Store, who: str, digest: int, settings: Settings | None) -> str:
    """Return the reason for which the job refuses this process; empty if the process fits."""
    is_same = runs_experiment(store, who, digest)
    published = json.loads(_read(store, "settings", who, "node 0"))
    if published["release"] != __version__ and not allows_changes():
        return (
            f"{who} was rejected: it has decentral {__version__}, where node 0 has {published['release']}; install the "
            f"same version on all hosts, or set {ALLOW_VARIABLE}=1 to allow the difference"
        )
    if is_same:
        return ""
    differences = find_differences(settings, published["settings"]) if settings and published["settings"] else {}
    detail = f": {next(iter(differences.values()))}" if differences else ""
    return f"{who} reads a different experiment than node 0{detail}; give every rank the same file and -s options"


def admit(store: Store, rank: int, starting: Sequence[int], digest: int, settings: Settings | None = None) -> None:
    """Check that a rank has the experiment and the release of node 0.

    At the start of a job, all ranks fail if one does not fit. A rank that comes to a running job fails alone.

    Args:
        store: the job's part of the store.
        starting: the ranks that start the job, which call this together.
        digest: a hash of this rank's experiment.

    Raises:
        ConfigError: this rank does not fit, or another rank that starts the job does not.
        LostNeighborError: a rank did not come in time.
    """
    who = f"node {rank}"
    if rank == starting[0]:
        publish_experiment(store, digest, settings)
    if store.check(["admission/all"]):
        check_experiment(store, who, digest, settings, rank)
    else:
        fault = _find_fault(store, who, digest, settings)
        store.set(f"admission/rank {rank}", fault or _FITS)
        if fault:
            raise ConfigError(fault)
        if rank == starting[0]:
            verdicts = [_read(store, f"rank {other}", who, f"node {other}", _RETURN_HINT) for other in starting]
            refusals = [verdict for verdict in verdicts if verdict != _FITS]
            store.set("admission/all", refusals[0] if refusals else _FITS)
    if (verdict := _read(store, "all", who, "the others")) != _FITS:
        error = ConfigError(verdict)
        error.echo = True  # the rank that does not fit prints the same error
        raise error


def _read(store: Store, key: str, who: str, awaited: str, hint: str = "") -> str:
    """Wait for a key of the admission, and return its value.

    After `NOTICE_S`, warn that `who` waits for `awaited`. The warning ends with `hint`, and so does the error.
    """
    line = (
        f"{who} is waiting for {awaited}; all ranks must be running, with the same release of decentral and the same "
        f"{SECRET_VARIABLE}"
    )
    notice = Timer(NOTICE_S, log_event, (logging.WARNING, "long_wait", line + hint))
    notice.daemon = True
    if not store.check([f"admission/{key}"]):
        notice.start()
    try:
        return str(store.get(f"admission/{key}").decode())
    except StoreError as error:
        raise explain_absence(who, awaited, hint) from error
    finally:
        notice.cancel()


def explain_absence(who: str, awaited: str, hint: str = "") -> LostNeighborError:
    """Return the error of `who`, which has waited in vain for `awaited` at the start of a job."""
    return LostNeighborError(
        f"{who} timed out waiting for {awaited} at the start; check that all ranks are running, with the same "
        f"{SECRET_VARIABLE}, or raise transport.connect_timeout_s (--connect-timeout of `decentral supervise`){hint}"
    )
