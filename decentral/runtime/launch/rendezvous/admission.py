"""Whether a process belongs to a job: it has the same secret, experiment and release as node 0.

Under `survive`, TLS proves the secret. Other jobs with a secret use only a signed part of torch's store. A process
finds out there whether it has the secret, before it links with anybody: a mistake is named at once, and disturbs
nobody. Links check the secret once more. The part's name is drawn anew for each store, but it is signed by the secret
alone: whoever has read an earlier job with the same secret can write that job's name and values again.
"""

import json
import logging
from collections.abc import Mapping, Sequence
from secrets import token_hex
from threading import Timer

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral import __version__
from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.events import log_event
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.launch.rendezvous.differences import ALLOW_VARIABLE, allows_changes, find_differences
from decentral.runtime.transport.authentication import SECRET_VARIABLE, read_secret
from decentral.runtime.transport.store.operations import select_part
from decentral.runtime.transport.store.signed_store import SignedStore
from decentral.runtime.transport.store.timed_store import wait_for_keys

Settings = Mapping[str, str]
"""Of an experiment, by key; they name what differs if the digests do."""
NOTICE_S = 30.0
"""Seconds after which a line says for whom a process waits."""
_FITS = "1"
_PART = "decentral/part"
_HAS_SECRET = "decentral/has secret"  # not signed; it only chooses words for the user


def prepare_store(store: Store) -> Store:
    """Return the job's part of a store, which others can enter from now on."""
    gate = _sign(store)
    name = gate.compare_set(_PART, "", token_hex(16)).decode()
    store.set(_HAS_SECRET, "no" if read_secret() is None else "yes")
    return select_part(gate, name)


def is_prepared(store: Store) -> bool:
    """Whether a store is that of some job."""
    return bool(store.check([_HAS_SECRET]))


def enter_store(store: Store, who: str, timeout_s: float, is_public: bool = False) -> Store:
    """Return the job's part of a store, once node 0 has prepared it.

    Args:
        is_public: whether the store has run before node 0 came, so that a stranger may have prepared it for itself.

    Raises:
        ConfigError: this process has not the secret of the job.
        LostNeighborError: node 0 did not come in time.
    """
    gate = _sign(store)
    waits = is_public and gate is not store
    if wait_for_keys(gate, [_PART], timeout_s, lambda: not waits and is_prepared(store)) or gate.check([_PART]):
        return select_part(gate, gate.get(_PART).decode())
    if not is_prepared(store):
        raise _explain_absence(who, "node 0")
    fault = "another secret than the job" if store.get(_HAS_SECRET) == b"yes" else "a secret, and the job has none"
    fault = "no secret, and the job has one" if gate is store else fault
    raise ConfigError(f"{who} is refused: it has {fault}; set the same {SECRET_VARIABLE} for all ranks")


def _sign(store: Store) -> Store:
    return store if (secret := read_secret()) is None else SignedStore(store, secret)


def publish_experiment(store: Store, digest: int, settings: Settings | None = None) -> None:
    """Publish the experiment and the release in the job's part of a store, unless the job has done so before."""
    store.compare_set("admission/settings", "", json.dumps({"release": __version__, "settings": settings or {}}))
    store.compare_set("admission/experiment", "", str(digest))


def runs_experiment(store: Store, who: str, digest: int) -> bool:
    """Whether the job runs the experiment of a digest; raises LostNeighborError if node 0 does not say in time."""
    return _read(store, "experiment", who, "node 0") == str(digest)


def check_experiment(store: Store, who: str, digest: int, settings: Settings | None = None) -> None:
    """Raise ConfigError if the job runs another experiment or release; if it has begun, its hosts are told."""
    if fault := _find_fault(store, who, digest, settings):
        Announcements(store, None).post_event(fault)
        raise ConfigError(fault)


def _find_fault(store: Store, who: str, digest: int, settings: Settings | None) -> str:
    is_same = runs_experiment(store, who, digest)
    first = json.loads(_read(store, "settings", who, "node 0"))
    if first["release"] != __version__ and not allows_changes():
        return (
            f"{who} is refused: it has decentral {__version__}, where node 0 has {first['release']}; install the same "
            f"on all hosts, or allow it by {ALLOW_VARIABLE}=1"
        )
    if is_same:
        return ""
    differences = find_differences(settings, first["settings"]) if settings and first["settings"] else {}
    found = "".join(f": {difference}" for difference in [*differences.values()][:1])
    return f"{who} reads another experiment than node 0{found}; give every rank the same file and -s options"


def admit(store: Store, rank: int, starting: Sequence[int], digest: int, settings: Settings | None = None) -> None:
    """Check the experiment and the release of a rank; one that comes to a running job changes nothing for the others.

    Args:
        store: the job's part of one.
        starting: the ranks that start the job, which call this together.

    Raises:
        ConfigError: this rank does not fit, or another one that starts the job.
        LostNeighborError: a rank did not come in time.
    """
    who = f"node {rank}"
    if rank == 0:
        publish_experiment(store, digest, settings)
    if store.check(["admission/all"]):
        check_experiment(store, who, digest, settings)
    else:
        fault = _find_fault(store, who, digest, settings)
        store.set(f"admission/rank {rank}", fault or _FITS)
        if fault:
            raise ConfigError(fault)
        if rank == 0:
            verdicts = [_read(store, f"rank {other}", who, f"node {other}") for other in starting]
            store.set("admission/all", next((each for each in verdicts if each != _FITS), _FITS))
    if (verdict := _read(store, "all", who, "the others")) != _FITS:
        error = ConfigError(verdict)
        error.echo = True
        raise error


def _read(store: Store, key: str, who: str, awaited: str) -> str:
    line = f"{who} waits for {awaited}; all must run, with the same release of decentral and the same {SECRET_VARIABLE}"
    notice = Timer(NOTICE_S, log_event, (logging.WARNING, "long_wait", line))
    notice.daemon = True
    if not store.check([f"admission/{key}"]):
        notice.start()
    try:
        return str(store.get(f"admission/{key}").decode())
    except RuntimeError as error:
        raise _explain_absence(who, awaited) from error
    finally:
        notice.cancel()


def _explain_absence(who: str, awaited: str) -> LostNeighborError:
    return LostNeighborError(
        f"{who} waited in vain for {awaited} at the start; check that all ranks run, with the same {SECRET_VARIABLE} "
        "or none, or raise transport.connect_timeout_s"
    )
