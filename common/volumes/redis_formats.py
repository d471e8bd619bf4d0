"""Says from the header of a dump which versions of Redis and Valkey can read it. Does no I/O."""

import re
from collections.abc import Iterable

from common.volumes.redis_persistence import tag_version

HEADER_BYTES = 64
# The format's number, and the first auxiliary field, which has the version of the writer
_HEADER = re.compile(rb"(?:REDIS|VALKEY)(\d{3,4})\xfa.(redis|valkey)-ver.(\d+)\.(\d+)", re.DOTALL)
_VARIABLE = re.compile(r"(REDIS|VALKEY)_(?:VERSION=|DOWNLOAD_URL=.*[/-])(\d+)\.(\d+)")
# The newest format that each version reads
_FORMATS = {"redis": {(5, 0): 9, (7, 0): 10, (7, 2): 11, (7, 4): 12}, "valkey": {(7, 2): 11}}


def is_too_new(header: bytes, image: str, image_env: Iterable[str]) -> bool:
    """Say whether a later version than that of `image` has written a dump, in a later format."""
    dump = _HEADER.match(header)
    program, version = tag_version(image)
    for stated in filter(None, map(_VARIABLE.match, image_env)):
        program, version = stated[1].lower(), (int(stated[2]), int(stated[3]))
    if dump is None or not program:
        return False
    if any(since <= version and int(dump[1]) <= most for since, most in _FORMATS[program].items()):
        return False
    writer = int(dump[3]), int(dump[4])
    if dump[2].decode() != program:
        return True
    return writer[: len(version)] > version


def writing_program(header: bytes) -> str:
    """Return "redis" or "valkey", or "" if this is not the header of a dump."""
    dump = _HEADER.match(header)
    return dump[2].decode() if dump else ""
