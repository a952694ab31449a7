"""Derives from the job's secret the key behind all its signatures, proofs and certificates.

Whoever sees one of those can test guesses of the secret. So none is made from the secret itself: the key comes from
scrypt (RFC 7914), which makes each guess slow, with a random salt, so that no guess can be prepared before the job.

The salt is public, and accompanies what is made with it. So processes with different salts understand each other. A
process adopts the salt of the job that it enters only to run scrypt once, and not once for each neighbor.
"""

from functools import lru_cache
from secrets import token_bytes

from torch.distributed import Store  # type: ignore[attr-defined]

SALT_BYTES = 32
_salt = token_bytes(SALT_BYTES)


def get_salt() -> bytes:
    """Return the salt with which this process proves the secret."""
    return _salt


def adopt_salt(salt: bytes) -> None:
    """Make the salt of a job this process's own."""
    global _salt
    _salt = salt


def agree_on_salt(store: Store) -> bytes:
    """Adopt and return the salt of all users of a store, which is that of the first to call this function."""
    stored = store.compare_set("decentral/salt", "", _salt)  # type: ignore[arg-type]
    salt = stored[:SALT_BYTES].ljust(SALT_BYTES)  # anybody can write to torch's store
    adopt_salt(salt)
    return salt


@lru_cache(maxsize=64)
def derive_key(secret: bytes, salt: bytes) -> bytes:
    """Return a key of 32 bytes. It takes 16 MiB and some hundredths of a second to derive."""
    from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

    return Scrypt(salt, 32, n=1 << 14, r=8, p=1).derive(secret)
