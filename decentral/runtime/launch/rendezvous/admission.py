"""Whether a process belongs to a job: it has the same secret and the same experiment as node 0.

Under `survive`, TLS proves the secret. Other jobs with a secret use only a signed part of torch's store. A process
finds out there whether it has the secret, before it links with anybody: a mistake is named at once, and disturbs
nobody. Links check the secret once more. The part's name is drawn anew for each store, but it is signed by the secret
alone: whoever has read an earlier job with the same secret can write that job's name and values again.
"""

from collections.abc import Sequence
from secrets import token_hex

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.transport.authentication import SECRET_VARIABLE, read_secret
from decentral.runtime.transport.store.operations import select_part
from decentral.runtime.transport.store.signed_store import SignedStore
from decentral.runtime.transport.store.timed_store import wait_for_keys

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


def publish_experiment(store: Store, digest: int) -> None:
    """Publish the experiment's digest in the job's part of a store, unless the job has done so before."""
    store.compare_set("admission/experiment", "", str(digest))


def runs_experiment(store: Store, who: str, digest: int) -> bool:
    """Whether the job runs the experiment of a digest; raises LostNeighborError if node 0 does not say in time."""
    return _read(store, "experiment", who, "node 0") == str(digest)


def check_experiment(store: Store, who: str, digest: int) -> None:
    """Raise ConfigError if the job runs another experiment."""
    if not runs_experiment(store, who, digest):
        raise ConfigError(f"{who} reads another experiment than node 0; give every rank the same file and -s options")


def admit(store: Store, rank: int, starting: Sequence[int], digest: int) -> None:
    """Check the experiment of a rank; one that comes to a running job changes nothing for the others.

    Args:
        store: the job's part of one.
        starting: the ranks that start the job, which call this together.

    Raises:
        ConfigError: this rank has another experiment.
        LostNeighborError: a rank did not come in time.
    """
    who = f"node {rank}"
    if rank == 0:
        publish_experiment(store, digest)
    store.set(f"admission/rank {rank}", "1")
    if rank == 0 and not store.check(["admission/all"]):
        for other in starting:
            _read(store, f"rank {other}", who, f"node {other}")
        store.set("admission/all", "1")
    check_experiment(store, who, digest)
    _read(store, "all", who, "the others")


def _read(store: Store, key: str, who: str, awaited: str) -> str:
    try:
        return str(store.get(f"admission/{key}").decode())
    except RuntimeError as error:
        raise _explain_absence(who, awaited) from error


def _explain_absence(who: str, awaited: str) -> LostNeighborError:
    return LostNeighborError(
        f"{who} waited in vain for {awaited} at the start; check that all ranks run, with the same {SECRET_VARIABLE} "
        "or none, or raise transport.connect_timeout_s"
    )
