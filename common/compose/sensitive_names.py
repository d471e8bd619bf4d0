"""Recognises keys and passwords, which get more protection than other files and variables."""

import re
from collections.abc import Collection

_KEYS = ("key", "keyfile", "acme.json", "pgpass", ".netrc", ".erlang.cookie", ".secrets")
_KEY_FILE = re.compile(
    r"passw|passphrase|(?<![a-z])(pass|pwd?)(?![a-z])|secret|credential|token|\.env(?![a-z])"
)
_WEB_ASSETS = (
    ".html", ".htm", ".css", ".js", ".mjs", ".map", ".wasm", ".svg", ".png", ".jpg", ".jpeg",
    ".gif", ".webp", ".avif", ".ico", ".woff", ".woff2",
)  # fmt: skip
# An address says whose data is used, and a URL often has a password in it.
_KEY_VARIABLE = re.compile(
    r"PASS|PW|SECRET|KEY|TOKEN|CREDENTIAL|AUTH|SALT|MASTER|DSN|CONNECTION|UR[LI]|HOST|DB|DATABASE"
)
_SETTINGS = {
    "DEBUG", "VERBOSE", "TRACE", "LEVEL", "LOGLEVEL", "TAG", "VERSION", "RELEASE", "REVISION",
    "COMMIT", "SHA", "BUILD", "WORKERS", "THREADS", "REPLICAS", "TIMEOUT", "TZ", "LANG",
}  # fmt: skip
_SWITCHES = {"0", "1", "true", "false", "yes", "no", "on", "off"}


def is_private_key(name: str, data: bytes) -> bool:
    """Return whether a file has a key or password, by its name or its contents."""
    return b"PRIVATE KEY-----" in data or name.endswith(_KEYS)


def may_have_key(name: str, data: bytes) -> bool:
    """Return whether a file has a key or password, or its path in the project suggests one."""
    if is_private_key(name, data):
        return True
    path = name.lower().removesuffix(".gz").removesuffix(".br")
    return _KEY_FILE.search(path) is not None and not path.endswith(_WEB_ASSETS)


def is_plain_setting(variable: str, values: Collection[str | None]) -> bool:
    """Return whether a variable is known to be no key. No list could have all names of keys."""
    name = variable.upper()
    if _KEY_VARIABLE.search(name):
        return False
    is_switch = bool(values) and all((value or "").lower() in _SWITCHES for value in values)
    return is_switch or not _SETTINGS.isdisjoint(name.split("_"))
