"""The cipher of an encrypted stream's records: AES-GCM, with keys that follow from each other by HKDF."""

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from decentral.runtime.transport.links import ALTERED, BrokenLinkError


class RecordCipher:
    """Encrypts and decrypts the records of one direction."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._cipher = AESGCM(key)

    def encrypt_into(self, nonce: bytes, plain: memoryview, ciphertext: memoryview) -> None:
        self._cipher.encrypt_into(nonce, plain, None, ciphertext)

    def decrypt_into(self, nonce: bytes, ciphertext: memoryview, plain: memoryview) -> None:
        """Decrypt a record; raise BrokenLinkError if it is not the one that was sent with this nonce."""
        try:
            self._cipher.decrypt_into(nonce, ciphertext, None, plain)
        except InvalidTag:
            raise BrokenLinkError(ALTERED) from None

    def change_key(self) -> None:
        """Go on with the next key, which both ends derive alike."""
        self._key = HKDF(SHA256(), len(self._key), None, b"decentral next key").derive(self._key)
        self._cipher = AESGCM(self._key)
