"""Recognises keys and passwords, which get more protection than other files and variables."""

import re

# A URL often has a password in it, or says whose database is used.
_KEY_VARIABLE = re.compile(
    r"PASS|PWD|SECRET|KEY|TOKEN|CREDENTIAL|AUTH|SALT|MASTER|DSN|CONNECTION|UR[LI]", re.IGNORECASE
)
_KEYS = ("key", "keyfile", "acme.json", "pgpass", ".netrc", ".erlang.cookie", ".secrets")


def is_private_key(name: str, data: bytes) -> bool:
    """Return whether a file has a key or password, by its name or its contents."""
    return b"PRIVATE KEY-----" in data or name.endswith(_KEYS)


def may_name_key(variable: str) -> bool:
    """Return whether a variable's name suggests a key or password."""
    return _KEY_VARIABLE.search(variable) is not None
