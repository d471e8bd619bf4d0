"""The key that encrypts a cluster's backups, as text that people can store."""

import base64
import binascii
import random

from common.crypto.encryption import KEY_BYTES, DataKey, key_from_secret
from common.errors import Invalid

PREFIX = "BACKUPKEY-1-"


def new_backup_key(rng: random.Random) -> str:
    """Return a new key. `rng` must be a cryptographically secure random source."""
    return PREFIX + base64.b64encode(rng.randbytes(KEY_BYTES)).decode().rstrip("=")


def parse_backup_key(text: str) -> DataKey:
    """Return the key in `text`, with an id that is not secret. Raises Invalid."""
    text = text.strip()
    secret = b""
    if text.startswith(PREFIX):
        try:
            secret = base64.b64decode(text.removeprefix(PREFIX) + "=", validate=True)
        except (binascii.Error, ValueError):
            secret = b""
    if len(secret) != KEY_BYTES:
        raise Invalid(
            f"the backup key must be {PREFIX} and 43 characters of base64; on a manager that "
            "runs, `shoal swarm backup-key` shows it"
        )
    return key_from_secret(secret)
