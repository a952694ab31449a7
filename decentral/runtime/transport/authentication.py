"""Both ends of a link prove that they know the job's secret, before anything else is sent over it.

Each sends random bytes, and answers those of the other end with their HMAC (RFC 2104, SHA-256). All messages have a
fixed size, so nothing that a stranger sends is interpreted. The secret itself is never sent.
"""

import hmac
import os
import secrets

import torch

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
    answer = _swap(link, frame_pool, _sign(secret, node, theirs), timeout_s)
    if not hmac.compare_digest(answer, _sign(secret, neighbor, own)):
        raise ConfigError(
            f"node {neighbor} does not know the secret of node {node}; set the same {SECRET_VARIABLE} for all ranks"
        )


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
