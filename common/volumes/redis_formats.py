"""Says from its last words whether Redis or Valkey has refused a dump's format. Does no I/O."""

import re

HEADER_BYTES = 64
# The format's name and number, and the first auxiliary field, which names the writer
_HEADER = re.compile(rb"(REDIS|VALKEY)(\d{3,4})(?:\xfa.(redis|valkey)-ver)?", re.DOTALL)
_UNKNOWN_NUMBER = re.compile(rb"Can't handle RDB format version (\d{1,4})\b")
# A server from before Valkey 9 does not know that name, and takes such a file for a damaged one.
_UNKNOWN_NAME = re.compile(
    rb"Wrong signature trying to load DB"
    rb"|Bad file format reading the append only file \S+\.base\.rdb"
)


def is_refused(header: bytes, log: bytes) -> bool:
    """Say whether the server that has ended with `log` cannot read the format of a dump."""
    dump = _HEADER.match(header)
    if dump is None:
        return False
    if int(dump[2]) in map(int, _UNKNOWN_NUMBER.findall(log)):
        return True
    return dump[1] == b"VALKEY" and _UNKNOWN_NAME.search(log) is not None


def writing_program(header: bytes) -> str:
    """Return "redis" or "valkey", or "" if this is not the header of a dump."""
    dump = _HEADER.match(header)
    return (dump[3] or dump[1]).decode().lower() if dump else ""
