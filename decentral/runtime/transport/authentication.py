"""Both ends of a link prove that they know the job's secret, before anything else is sent over it.

It is for links over gloo and shared memory; those of `tcp/` have TLS. Each end sends random bytes, and answers with an
HMAC (RFC 2104, SHA-256) of both ends' numbers and bytes, so that an answer holds on no other link. The secret itself is
never sent. This keeps out a process with another secret, but no attacker: gloo interprets what arrives before this
module sees it, and nothing later is signed.
"""

import hmac
import os
import secrets
from typing import Any

import torch
from torch.distributed import AllToAllOptions, Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError
from decentral.runtime.transport.links import FramePool, Link

SECRET_VARIABLE = "DECENTRAL_SECRET"
"""Variable with the job's secret, the same for all ranks; without it, links are not authenticated."""
_BYTES = 32


def read_secret() -> bytes | None:
    """Return the job's secret; None if there is none."""
    return os.environ.get(SECRET_VARIABLE, "").encode() or None


def authenticate(link: Link, frame_pool: FramePool, secret: bytes, ends: tuple[int, int], timeout_s: float) -> None:
    """Check that the other end of a new link knows the secret, which both ends do together.

    Args:
        ends: this node and the other one.

    Raises:
        BrokenLinkError: the other end does not answer.
        ConfigError: it has another secret.
    """
    node, neighbor = ends
    own = secrets.token_bytes(_BYTES)
    theirs = _swap(link, frame_pool, own, timeout_s)
    answer = _swap(link, frame_pool, _sign(secret, node, b"link %d " % neighbor + theirs + own), timeout_s)
    if not hmac.compare_digest(answer, _sign(secret, neighbor, b"link %d " % node + own + theirs)):
        raise ConfigError(
            f"node {neighbor} does not know the secret of node {node}; set the same {SECRET_VARIABLE} for all ranks"
        )


def authenticate_group(group: Any, store: Store) -> Any:
    """Return a new process group over gloo, once all pairs of its ranks have proven the secret, if there is one.

    Args:
        store: signed, and of this group alone.

    Raises:
        ConfigError: a stranger has taken the place of a rank.
    """
    if (secret := read_secret()) is None:
        return group
    challenge = store.compare_set("challenge", "", secrets.token_hex(_BYTES))
    own = group.rank()
    sent = b"".join(_sign(secret, own, b"%d " % other + challenge) for other in range(group.size()))
    required = b"".join(_sign(secret, other, b"%d " % own + challenge) for other in range(group.size()))
    proofs = torch.frombuffer(bytearray(sent), dtype=torch.uint8)
    group.alltoall_base(received := torch.empty_like(proofs), proofs, [], [], AllToAllOptions()).wait()
    if not hmac.compare_digest(received.numpy().tobytes(), required):
        raise ConfigError(f"a process without the job's {SECRET_VARIABLE} has connected in place of a rank; find it")
    return group


def _sign(secret: bytes, node: int, challenge: bytes) -> bytes:
    return hmac.digest(secret, b"%d " % node + challenge, "sha256")


def _swap(link: Link, frame_pool: FramePool, content: bytes, timeout_s: float) -> bytes:
    frame = frame_pool.acquire(_BYTES)
    frame.copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8))
    received = link.start_exchange(frame, _BYTES, False)(timeout_s)
    assert received is not None
    answer = received.numpy().tobytes()
    link.release(received)
    frame_pool.release(frame)
    return answer[:_BYTES]
