"""Reads the names and numbers of signals, as Docker's API uses them. Does no I/O."""

import signal

from common.errors import Invalid
from common.whole_numbers import is_whole_number

_FIRST, _LAST = signal.SIGRTMIN, signal.SIGRTMAX
_NUMBERS = {
    **{key: int(value) for key, value in vars(signal).items() if isinstance(value, signal.Signals)},
    **{f"SIGRTMIN+{number - _FIRST}": number for number in range(_FIRST, _LAST + 1)},
    **{f"SIGRTMAX-{_LAST - number}": number for number in range(_FIRST, _LAST + 1)},
}


def parse_signal(text: str) -> int:
    """Return a signal's number, from a text such as SIGTERM, TERM, 15 or SIGRTMIN+3.

    Raises Invalid.
    """
    if is_whole_number(text):
        found = int(text)
    else:
        found = _NUMBERS.get(f"SIG{text.upper().removeprefix('SIG')}", 0)
    if not 0 < found <= _LAST:
        raise Invalid(f"Invalid signal: {text}")
    return found
