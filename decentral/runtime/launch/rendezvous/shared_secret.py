"""Gives a secret to ranks that torchrun has started on several hosts without one.

Their models travel over gloo or NCCL, but probes, checkpoints and sums over the graph use our own port, which serves
nobody without a secret. So rank 0 draws one, and sends it to each rank under a key from X25519 (RFC 7748). Reading
torchrun's store does not reveal it. Whoever writes to that store during the start can pose as a rank, here as in
torch's process group; that is why jobs that are meant for untrusted networks need the user's secret.
"""

from hashlib import sha256

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.launch.rendezvous.admission import explain_absence
from decentral.runtime.transport.secret import draw_secret
from decentral.runtime.transport.store.errors import StoreError

_NONCE = bytes(12)  # each key encrypts only one message


def share_secret(store: Store, rank: int, size: int) -> bytes:
    """Return the same new secret on all ranks, which call this together, once for each `store`.

    Raises:
        LostNeighborError: a rank did not come in time.
    """
    private_key = X25519PrivateKey.generate()

    def build_cipher(other: int) -> AESGCM:
        public_key = X25519PublicKey.from_public_bytes(store.get(f"secret/public key/{other}"))
        return AESGCM(sha256(private_key.exchange(public_key)).digest())

    try:
        store.set(f"secret/public key/{rank}", private_key.public_key().public_bytes_raw())  # type: ignore[arg-type]
        if rank > 0:
            return build_cipher(0).decrypt(_NONCE, store.get(f"secret/for/{rank}"), None)
        secret = draw_secret().encode()
        for other in range(1, size):
            store.set(f"secret/for/{other}", build_cipher(other).encrypt(_NONCE, secret, None))  # type: ignore[arg-type]
    except StoreError as error:
        raise explain_absence(f"node {rank}", "the others") from error
    return secret
