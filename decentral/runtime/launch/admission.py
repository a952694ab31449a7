"""Whether a process belongs to a job: it has the same secret and the same experiment as node 0.

A process finds that out at the store before it links with anybody, so that a mistake is named at once and disturbs
nobody. One that skips this is refused by each link (`transport.authentication`).
"""

import hmac
import secrets
from collections.abc import Sequence

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.transport.authentication import SECRET_VARIABLE, read_secret

_NONE = "none"


def publish_terms(store: Store, digest: int) -> None:
    """Publish the experiment's digest and a signature by the secret, unless the job has done so before."""
    salt = secrets.token_hex(16)
    store.compare_set("admission/terms", "", f"{digest} {salt} {_sign(salt)}")


def check_secret(store: Store, who: str) -> None:
    """Raise ConfigError, and count that for the job's log, if this process has not the secret of the job."""
    _, salt, required = _read(store, "terms", who).split()
    if hmac.compare_digest(found := _sign(salt), required):
        return
    store.add("admission/refusals", 1)
    fault = "another secret than the job"
    if _NONE in (found, required):
        fault = "no secret, and the job has one" if found == _NONE else "a secret, and the job has none"
    raise ConfigError(f"{who} is refused: it has {fault}; set the same {SECRET_VARIABLE} for all ranks")


def check_experiment(store: Store, who: str, digest: int) -> None:
    """Raise ConfigError if the job runs another experiment."""
    if _read(store, "terms", who).split()[0] != str(digest):
        raise ConfigError(f"{who} reads another experiment than node 0; give every rank the same file and -s options")


def count_refusals(store: Store) -> int:
    """Return how many processes came without the job's secret."""
    return int(store.add("admission/refusals", 0))


def admit(store: Store, rank: int, starting: Sequence[int], digest: int) -> None:
    """Check the secret and the experiment of a rank; one that comes to a running job changes nothing for the others.

    Args:
        starting: the ranks that start the job, which call this together.

    Raises:
        ConfigError: this rank has another experiment or secret, or a rank that starts the job has another secret.
        LostNeighborError: a rank did not come in time.
    """
    who = f"node {rank}"
    if rank == 0:
        publish_terms(store, digest)
    try:
        check_secret(store, who)
    except ConfigError as error:
        store.compare_set(f"admission/rank {rank}", "", str(error))
        raise
    store.compare_set(f"admission/rank {rank}", "", _NONE)
    if rank == 0 and not store.check(["admission/verdict"]):
        faults = (_read(store, f"rank {other}", who) for other in starting)
        store.set("admission/verdict", next((fault for fault in faults if fault != _NONE), _NONE))
    check_experiment(store, who, digest)
    if (fault := _read(store, "verdict", who)) != _NONE:
        raise ConfigError(fault)


def _sign(salt: str) -> str:
    secret = read_secret()
    return _NONE if secret is None else hmac.digest(secret, f"admission {salt}".encode(), "sha256").hex()


def _read(store: Store, key: str, who: str) -> str:
    try:
        return str(store.get(f"admission/{key}").decode())
    except RuntimeError as error:
        raise LostNeighborError(
            f"{who} waited in vain for the job's {key} at the start; check that all ranks run, or raise "
            "transport.connect_timeout_s"
        ) from error
