"""Both ends of a link prove that they know the job's secret, before anything else is sent over the link.

`Connector` does this for all links except those over TCP, which have TLS. Each end sends its salt and random bytes. It
answers with an HMAC (RFC 2104, SHA-256) of both ends' node numbers and random bytes, under the key of `job_key.py`. So
the secret is never sent, and an answer is valid on no other link. This keeps out a process with another secret, but not
an attacker: gloo interprets what arrives before this module sees it, and later frames are not signed.
"""

import hmac
import secrets
from typing import Any

import torch
from torch.distributed import AllToAllOptions, Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError
from decentral.runtime.transport.job_key import agree_on_salt, derive_key, get_salt
from decentral.runtime.transport.links import FramePool, Link
from decentral.runtime.transport.secret import SECRET_VARIABLE, read_secret

_BYTES = 32  # of a random challenge


def authenticate(link: Link, frame_pool: FramePool, secret: bytes, ends: tuple[int, int], timeout_s: float) -> None:
    """Check that the other end of a new link knows the secret; both ends call this at the same time.

    Args:
        ends: the number of this node, and the number of the neighbor.

    Raises:
        BrokenLinkError: the other end does not answer.
        ConfigError: the other end has another secret.
    """
    node, neighbor = ends
    salt = get_salt()
    our_challenge = secrets.token_bytes(_BYTES) + salt
    their_challenge = _exchange_bytes(link, frame_pool, our_challenge, timeout_s)
    their_key = derive_key(secret, their_challenge[_BYTES:])
    our_proof = _sign(derive_key(secret, salt), node, b"link %d " % neighbor + their_challenge + our_challenge)
    their_proof = _exchange_bytes(link, frame_pool, our_proof, timeout_s)
    expected_proof = _sign(their_key, neighbor, b"link %d " % node + our_challenge + their_challenge)
    if not hmac.compare_digest(their_proof, expected_proof):
        raise ConfigError(
            f"node {neighbor} does not know the secret of node {node}; set the same {SECRET_VARIABLE} for all ranks"
        )


def authenticate_group(group: Any, store: Store) -> Any:
    """Check that all ranks of a new gloo process group know the job's secret, if there is one; return the group.

    Args:
        store: a signed store that only this group uses.

    Raises:
        ConfigError: a stranger has taken the place of a rank.
    """
    if (secret := read_secret()) is None:
        return group
    key = derive_key(secret, agree_on_salt(store))
    challenge = store.compare_set("challenge", "", secrets.token_hex(_BYTES))
    rank = group.rank()
    sent = b"".join(_sign(key, rank, b"%d " % other + challenge) for other in range(group.size()))
    required = b"".join(_sign(key, other, b"%d " % rank + challenge) for other in range(group.size()))
    proofs = torch.frombuffer(bytearray(sent), dtype=torch.uint8)
    received = torch.empty_like(proofs)
    group.alltoall_base(received, proofs, [], [], AllToAllOptions()).wait()
    if not hmac.compare_digest(received.numpy().tobytes(), required):
        raise ConfigError(
            f"a process without the job's {SECRET_VARIABLE} has connected in place of a rank; find that process"
        )
    return group


def _sign(key: bytes, node: int, challenge: bytes) -> bytes:
    return hmac.digest(key, b"%d " % node + challenge, "sha256")


def _exchange_bytes(link: Link, frame_pool: FramePool, content: bytes, timeout_s: float) -> bytes:
    """Send `content` over a link, and return as many bytes, which the other end sends at the same time."""
    frame = frame_pool.acquire(len(content))
    frame.copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8))
    finish = link.start_exchange(frame, len(content), False)
    received = finish(timeout_s)
    assert received is not None
    answer = received.numpy().tobytes()
    link.release(received)
    frame_pool.release(frame)
    return answer[: len(content)]
