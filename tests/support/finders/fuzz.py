"""Feeds a parser with seeded mutations of valid inputs.

A parser may raise only its own errors. Its steps and its memory may grow only in proportion to the
input. Steps inside regular expressions cannot be counted; so some inputs are so long that a search
whose time grows with the square would seem to hang.
"""

import contextlib
import random
import re
import resource
import signal
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from common import legacy_messages
from common.errors import ShoalError
from tests.support.steps import steps

ROUND = 16  # of this many inputs, one is grown to `_GROWN` bytes and two to `_LONG`
_GROWN, _LONG = 2_000, 60_000
_HANG_S = 5.0  # of CPU time; about 50 times what the slowest input takes
_TOKENS = (
    *(bytes([letter]) for letter in b" \t\n\r\0\\\"'`$#*?!,.:;=/-+%@<([{}])|09a\x80\x91\xff"),
    *(text.encode() for text in ("²", "٣", "İ", "\u2028", "😀", "-1", "1e999", "nan", "99999999")),
    b"9" * 20, b"9" * 400, b"9" * 5000, b"\xff" * 8, b"${a:-", b'{"a":', b"\x81\xa1a", b"\\ud800",
    b"null", b"[]", b"{}",
)  # fmt: skip


class Parser(NamedTuple):
    """A parser with valid inputs. `read` gets text if these are text, and otherwise bytes."""

    read: Callable[[Any], object]
    valid: Sequence[str] | Sequence[bytes]
    errors: tuple[type[Exception], ...] = (ShoalError,)
    steps_per_byte: int = 100
    steps: int = 50_000  # that any input may take
    memory: int = 2 << 20  # bytes that any input may take, for buffers or up to a stated limit


class Hang(BaseException):
    pass


def mutated(parser: Parser, seed: int) -> bytes:
    rng = random.Random(seed)
    valid = [one.encode() if isinstance(one, str) else one for one in parser.valid]
    data = rng.choice(valid)

    def piece() -> bytes:
        other = rng.choice(valid)
        begin = rng.randrange(len(other))
        return other[begin : begin + rng.choice((1, 2, 4, 8, 32))]

    size = (_GROWN, _LONG, _LONG, *[0] * ROUND)[seed % ROUND]
    if size:
        at = rng.randrange(len(data))
        near = data[at : at + rng.choice((1, 1, 2, 3, 8, 30))]
        unit = rng.choice((near, near, piece(), rng.choice(_TOKENS)))
        data = data[:at] + unit * (size // len(unit)) + data[at:]
    for _ in range(rng.randint(0, 1) if size else rng.randint(1, 3)):
        at = rng.randint(0, len(data))
        new = rng.choice((b"", rng.randbytes(1), piece(), *rng.sample(_TOKENS, 2)))
        gone = rng.choice((0, 0, 1, 4, len(new), len(new), len(data)))
        data = data[:at] + new + data[at + gone :]
    return data


def check(parser: Parser, data: bytes) -> None:
    """Raise an exception if the parser fails for `data`. Call it within `guarded`."""
    given = data.decode(errors="replace") if isinstance(parser.valid[0], str) else data
    signal.setitimer(signal.ITIMER_VIRTUAL, _HANG_S)
    try:
        if len(data) > 2 * _GROWN:  # counting makes a parser ten times slower
            with contextlib.suppress(*parser.errors):
                parser.read(given)
            return
        most = parser.steps + parser.steps_per_byte * len(data)
        allowed = parser.memory + 1000 * len(data)
        # Python's own tables, as that of interned strings, grow by megabytes in whichever call
        # fills them. What the input itself needs, it needs in each call.
        for _ in range(2):
            tracemalloc.stop()
            tracemalloc.start()
            with steps(most), contextlib.suppress(*parser.errors):
                parser.read(given)
            peak = tracemalloc.get_traced_memory()[1]
            if peak < allowed:
                break
        assert peak < allowed, f"{len(data)} bytes took {peak}"
    finally:
        tracemalloc.stop()
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


@contextlib.contextmanager
def guarded() -> Iterator[None]:
    """Within this context, a parser that hangs or takes a gigabyte gets an exception."""

    def hang(*_: object) -> None:
        raise Hang(f"no result after {_HANG_S} s of CPU time")

    # Counts must not depend on earlier tests. So begin with empty caches, but compile the one long
    # table of patterns, which would count against the first input.
    re.purge()
    legacy_messages.task_reason.cache_clear()
    legacy_messages.task_reason("", "matches none")
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    limits = resource.getrlimit(resource.RLIMIT_AS)
    handler = signal.signal(signal.SIGVTALRM, hang)
    with contextlib.suppress(ValueError):  # the limit is lower already
        resource.setrlimit(resource.RLIMIT_AS, (used + (1 << 30), limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, limits)
        signal.signal(signal.SIGVTALRM, handler)
