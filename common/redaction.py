"""Hides credentials in texts for errors, events and logs. Does no I/O.

Each ShoalError, each `errors.describe_error` and each log line passes `redact_credentials`. Call it
yourself before you shorten a text that may hold a URL, and for texts that are none of these.
"""

import re

HIDDEN = "xxxxx"  # as in Docker's messages

# The text after :// up to the next URL or the end of the line
_URL = re.compile(r"://((?:(?!://).)*)")
_WORD = re.compile(r"\S*")
_AUTHORITY = re.compile(r"[^\s/?#]*")
_HOST_AND_PORT = re.compile(r"(\[[^\]]*\]|[^:]*)(:\d*)?\W{0,4}")
_END_OF_LOGIN = re.compile(r"(?<!/)@(?!sha\d+:)")  # not in /@scope, and not before a digest
_QUERY_VALUE = re.compile(r"""(?<=[?&])([^=&?]*=)[^&]*?(?=&|['")\]>,.:;]{0,4}$)""")
_HOST_MAX = 100  # a longer "host" is a login whose end was cut off
_SECRETS = re.compile(
    r"(\b(?:password2?|passwd|pass)=)(?:,,|[^,\s])+"  # options of mounts
    r"|(SWMTKN-1-|SWMKEY-1-|BACKUPKEY-1-)[\w+/-]{8,}"
    # If a password has an unescaped slash, urllib takes its start for the port.
    r"|(Port could not be cast to integer value as ).*"
)


def redact_credentials(value: object) -> str:
    """Return `value`, such as a URL or a library's error, as text without credentials.

    These are the credentials and query values of URLs, passwords in mount options, and the
    cluster's tokens and keys. In a malformed URL, more than the password may be hidden.
    """
    # A file name that is not UTF-8 has surrogates, which neither JSON nor MessagePack can carry.
    text = _URL.sub(_printable_url, str(value).encode(errors="backslashreplace").decode())
    return _SECRETS.sub(lambda found: (found[1] or found[2] or found[3]) + HIDDEN, text)


def _printable_url(found: re.Match[str]) -> str:
    rest = found[1]
    if (end := _login_length(rest)) and rest[:end] != "USER":  # a placeholder in advice
        rest = HIDDEN + rest[end:]
    word = _start(_WORD, rest)
    path, mark, query = word.partition("?")
    return "://" + path + _QUERY_VALUE.sub(rf"\1{HIDDEN}", mark + query) + rest[len(word) :]


def _login_length(rest: str) -> int:
    """Return the length of USER:PASSWORD at the start of `rest`, the text after ://."""
    word, authority = _start(_WORD, rest), _start(_AUTHORITY, rest)
    if "@" not in authority and len(authority) > _HOST_MAX:
        return len(authority)
    # People forget to escape / ? # @ and spaces in passwords, and then get an error.
    if "@" not in word and not _HOST_AND_PORT.fullmatch(authority):
        word = rest
    elif ":" not in authority:
        word = authority
    elif "@" not in authority and "/@" in word and not _HOST_AND_PORT.fullmatch(authority):
        return word.rindex("@")
    return max((end.start() for end in _END_OF_LOGIN.finditer(word)), default=0)


def _start(pattern: re.Pattern[str], text: str) -> str:
    found = pattern.match(text)
    return found[0] if found else ""
