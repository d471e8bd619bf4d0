"""Recognizes whole numbers in users' texts."""

_MOST_DIGITS = 100


def is_whole_number(text: str) -> bool:
    """Whether `text` is only digits, and `int` takes it: that fails for thousands of digits."""
    return len(text) <= _MOST_DIGITS and text.isdecimal()
