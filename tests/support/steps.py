"""Measures work by counting the lines of Python that run, which is the same on every machine."""

import contextlib
import sys
from collections.abc import Iterator


class TooManySteps(BaseException):
    """Ends code that has used up its steps. No `except Exception` there can catch it."""


class Counter:
    count = 0


@contextlib.contextmanager
def steps(limit: float = float("inf")) -> Iterator[Counter]:
    """Count the lines that this thread runs in the block. Raises TooManySteps above `limit`."""
    counter = Counter()

    def trace(frame, event, argument):
        counter.count += 1
        if counter.count > limit:
            raise TooManySteps(f"more than {limit:.0f} steps")
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield counter
    finally:
        sys.settrace(before)
