"""The TLS identity of a job: one key, which each process derives from the job's secret, and its certificate.

Both ends of a session present that certificate and trust no other, so TLS 1.3 itself proves that each has the secret.
The end that listens shows the certificate to whoever dials, who can then test guesses. So a secret must be random;
`job_key.py` only makes each guess slow.
"""

import hmac
import ssl
from datetime import UTC, datetime
from functools import lru_cache
from secrets import token_bytes
from tempfile import NamedTemporaryFile
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

from decentral.runtime.transport.job_key import derive_key

_NAME = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "decentral job")])
_VALID_FROM = datetime(1970, 1, 1, tzinfo=UTC)  # so that no host's clock matters
_VALID_UNTIL = datetime(9999, 12, 31, tzinfo=UTC)


class TlsContexts(NamedTuple):
    """The TLS contexts for the end that dials and for the end that listens."""

    dialing: ssl.SSLContext
    listening: ssl.SSLContext


def derive_contexts(secret: bytes, salt: bytes) -> TlsContexts:
    """Return the TLS contexts of a job's secret, for the salt of the end that listens."""
    return _build_contexts(hmac.digest(derive_key(secret, salt), b"TLS identity", "sha256"))


@lru_cache(maxsize=4)
def _build_contexts(seed: bytes) -> TlsContexts:
    key = Ed25519PrivateKey.from_private_bytes(seed)
    builder = x509.CertificateBuilder(_NAME, _NAME, key.public_key(), 1, _VALID_FROM, _VALID_UNTIL)
    certificate = builder.sign(key, None).public_bytes(Encoding.PEM)
    contexts = TlsContexts(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    contexts.listening.num_tickets = 0  # no session is resumed
    password = token_bytes(32)
    with NamedTemporaryFile(prefix="decentral-") as file:  # `ssl` reads keys only from files
        file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password)))
        file.write(certificate)
        file.flush()
        for context in contexts:
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.check_hostname = False
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(cadata=certificate.decode())
            context.load_cert_chain(file.name, password=password)
    return contexts
