"""Encrypts files on the disk with AES-256-GCM, piece by piece. Each file has its own key.

A file's key is derived (HKDF-SHA-256, RFC 5869) from a data key, from a random salt in the file's
header, and from the file's purpose. So a piece of one file cannot be decrypted in another file, and
nonces need to differ only within one file.

Nonces are random numbers of 96 bits. The offset of a piece would not be safe as its nonce: after a
power failure, an incomplete piece is cut off, and another piece is written at the same offset. Then
two pieces would have the same key and nonce, which breaks GCM. Random nonces hardly ever repeat:
for 2^17 pieces, the probability is 2^-63. A segment of the Raft log has fewer pieces.
"""

import hashlib
import hmac
import os

import msgspec

KEY_BYTES = 32
SALT_BYTES = 32
NONCE_BYTES = 12
TAG_BYTES = 16
OVERHEAD = NONCE_BYTES + TAG_BYTES  # number of bytes that encryption adds to a piece


class DecryptionFailed(Exception):
    """The encrypted data was changed, or it was encrypted with another key or context."""


class DataKey(msgspec.Struct, frozen=True, array_like=True):
    """A key that encrypts the files of one manager, or the cluster's backups."""

    id: str  # derived from the secret, so that a wrong secret is noticed
    secret: bytes

    def __repr__(self) -> str:
        return f"DataKey({self.id})"

    @property
    def is_valid(self) -> bool:
        return len(self.secret) == KEY_BYTES and self.id == _id_of(self.secret)


def new_key() -> DataKey:
    return key_from_secret(os.urandom(KEY_BYTES))


def key_from_secret(secret: bytes) -> DataKey:
    return DataKey(_id_of(secret), secret)


def new_salt() -> bytes:
    return os.urandom(SALT_BYTES)


def derive_key(secret: bytes, salt: bytes, purpose: str) -> bytes:
    """Return a key for one purpose (HKDF-SHA-256: extract, then the first block of expand)."""
    extracted = hmac.digest(salt, secret, "sha256")
    return hmac.digest(extracted, purpose.encode() + b"\x01", "sha256")


class FileCipher:
    """Encrypts and decrypts the pieces of one file."""

    def __init__(self, key: bytes) -> None:
        # Imported only here: it takes 9 MB, and most commands and workers encrypt nothing.
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._aead, self._invalid_tag = AESGCM(key), InvalidTag

    @classmethod
    def for_file(cls, key: DataKey, salt: bytes, purpose: str) -> "FileCipher":
        """Return the FileCipher for one file. `purpose` contains the file's name or kind."""
        return cls(derive_key(key.secret, salt, purpose))

    def seal(self, plain: bytes, context: bytes) -> bytes:
        """Encrypt `plain`. To decrypt the result, `open` needs the same `context`."""
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._aead.encrypt(nonce, plain, context)

    def open(self, sealed: bytes, context: bytes) -> bytes:
        """Return the decrypted content of `sealed`. Raises DecryptionFailed."""
        if len(sealed) < OVERHEAD:
            raise DecryptionFailed
        try:
            return self._aead.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], context)
        except self._invalid_tag:
            raise DecryptionFailed from None


def _id_of(secret: bytes) -> str:
    return hashlib.sha256(b"shoal data key" + secret).hexdigest()[:16]
