"""Recognises keys and passwords, which get more protection than other files and variables."""

import re
from collections.abc import Collection

_KEYS = ("key", "keyfile", "acme.json", "pgpass", ".netrc", ".erlang.cookie", ".secrets")
_KEY_FILE = re.compile(
    r"passw|passphrase|(?<![a-z])(pass|pwd?)(?![a-z])|secret|credential|token|\.env(?![a-z])"
)
_WEB_ASSETS = (
    ".html", ".htm", ".css", ".map", ".wasm", ".svg", ".png", ".jpg", ".jpeg", ".gif", ".webp",
    ".avif", ".ico", ".woff", ".woff2",
)  # fmt: skip
_SCRIPTS = (".js", ".mjs")
_KEY_SCRIPT = re.compile(r"(secrets?|credentials?|\.env)\.m?js\Z")
# Bundlers leave out the space before the value, so this is what a person has written.
_KEY_IN_SCRIPT = re.compile(
    rb"""((pass|secret|token|key|exports)\w{0,40}["']? ?[:=]|export default) ["'`]""", re.IGNORECASE
)
# An address says whose data is used, and a URL often has a password in it.
_KEY_VARIABLE = re.compile(
    r"PASS|SECRET|KEY|TOKEN|CREDENTIAL|AUTH|SALT|MASTER|DSN|CONNECTION|HOST|DATABASE"
    r"|(?<![A-Z])(PW|DB|UR[LI])|(PWD?|DB|UR[LI]S?)(?![A-Z])"
)
_RELEASES = {"TAG", "VERSION", "RELEASE", "REVISION", "COMMIT", "SHA", "BUILD"}
_SETTINGS = _RELEASES | {
    "DEBUG", "VERBOSE", "TRACE", "LEVEL", "LOGLEVEL", "WORKERS", "THREADS", "REPLICAS", "TIMEOUT",
    "TZ", "LANG",
}  # fmt: skip
# With these in its name, even a simple word can be a key, or choose data.
_ACCOUNTS_AND_PLACES = {
    "ADMIN", "ROOT", "USER", "USERNAME", "LOGIN", "ACCOUNT", "TENANT", "ID", "PIN", "CODE", "SK",
    "PEPPER", "SEED", "SIGNING", "PRIVATE", "LICENSE", "BUCKET", "SERVER", "ENDPOINT", "ADDR",
    "ADDRESS", "DOMAIN", "REGION", "QUEUE", "SCHEMA", "INDEX", "PREFIX", "NAMESPACE", "DIR", "PATH",
    "ENV", "ENVIRONMENT", "STAGE",
}  # fmt: skip
_STAGES = {"live", "prod", "production", "stage", "staging", "test", "dev", "development"}
_SWITCHES = {"0", "1", "true", "false", "yes", "no", "on", "off"}
_SIMPLE_WORD = re.compile(r"([^\W\d_]{1,14}|\d{1,4})[.,:!?]?")


def is_private_key(name: str, data: bytes) -> bool:
    """Return whether a file has a key or password, by its name or its contents."""
    return b"PRIVATE KEY-----" in data or name.endswith(_KEYS)


def may_have_key(name: str, data: bytes) -> bool:
    """Return whether a file has a key or password, or its path in the project suggests one."""
    if is_private_key(name, data):
        return True
    path = name.lower().removesuffix(".gz").removesuffix(".br")
    if _KEY_FILE.search(path) is None:
        return False
    if path.endswith(_SCRIPTS):  # a server's settings, or the code of a page about passwords
        return bool(_KEY_SCRIPT.search(path) or _KEY_IN_SCRIPT.search(data))
    return not path.endswith(_WEB_ASSETS)


def is_plain_setting(variable: str, values: Collection[str | None]) -> bool:
    """Return whether a variable is known to be no key. No list could have all names of keys."""
    name = variable.upper()
    texts = [value or "" for value in values]
    if _KEY_VARIABLE.search(name) or any("://" in text for text in texts):
        return False
    words = name.split("_")
    if not _SETTINGS.isdisjoint(words):
        return True
    if not texts:
        return False
    if all(text.lower() in _SWITCHES for text in texts):
        return True
    return _ACCOUNTS_AND_PLACES.isdisjoint(words) and all(map(_is_simple_text, texts))


def names_a_release(variable: str) -> bool:
    return not _RELEASES.isdisjoint(variable.upper().split("_"))


def _is_simple_text(text: str) -> bool:
    """Whether `text` has only words and small numbers, unlike a generated key or an address."""
    if text.lower() in _STAGES:
        return False
    words = text.split()
    has_mixed_case = any(word[1:] not in (word[1:].lower(), word[1:].upper()) for word in words)
    return not has_mixed_case and all(map(_SIMPLE_WORD.fullmatch, words))
