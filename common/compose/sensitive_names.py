"""Recognises keys and passwords, which get more protection than other files and variables."""

_KEYS = ("key", "keyfile", "acme.json", "pgpass", ".netrc", ".erlang.cookie", ".secrets")


def is_private_key(name: str, data: bytes) -> bool:
    """Return whether a file has a key or password, by its name or its contents."""
    return b"PRIVATE KEY-----" in data or name.endswith(_KEYS)
