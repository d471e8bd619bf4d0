"""Calculates how Docker changes values without quotes in a compose file: 1.10 becomes 1.1.

Shoal keeps such values as they are written, and tells users where Docker's result differs.
"""

import datetime as dt
import math
import re

from common.docker.go_template import format_go_value

_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_INTEGER = re.compile(r"[-+]?(0[xX][0-9a-fA-F]+|0[bB][01]+|0[oO]?[0-7]+|0|[1-9][0-9]*)")
_MOMENT = re.compile(r"([0-9]{4}-[0-9]{1,2}-[0-9]{1,2})(?:[Tt ]([0-9:]{5,8})Z?)?")
_LENGTH_MAX = 64  # maximum length of a number; longer texts are not read as numbers


def normalize_yaml_scalar(written: str) -> str:
    """Return the text that Docker makes of a value without quotes."""
    if written.lower() in ("true", "false"):
        return written.lower()
    if len(written) > _LENGTH_MAX or written[:1] not in "+-.0123456789":
        return written
    number = written.replace("_", "")
    if _INTEGER.fullmatch(number):
        whole = _integer(number)
        return str(whole) if -(1 << 63) <= whole < 1 << 64 else _float(float(whole))
    if _FLOAT.fullmatch(number):
        return _float(float(number))
    if moment := _MOMENT.fullmatch(written):
        return _moment(*moment.groups()) or written
    return written


def _integer(number: str) -> int:
    sign = -1 if number.startswith("-") else 1
    digits = number.lstrip("+-").lower()
    if digits.startswith("0") and digits[1:2].isdecimal():
        return sign * int(digits, 8)
    return sign * int(digits, 0)


def _float(number: float) -> str:
    """Return a number as Go prints it. Numbers that are too large are infinite."""
    if math.isinf(number):
        return f"{'+' if number > 0 else '-'}Inf"
    return format_go_value(number or 0.0)


def _moment(date: str, time: str | None) -> str:
    """Return a date and time as Go prints them, or "" if there is no such date."""
    year, month, day = map(int, date.split("-"))
    hour, minute, second = [*map(int, filter(None, (time or "").split(":"))), 0, 0, 0][:3]
    try:
        moment = dt.datetime(year, month, day, hour, minute, second, tzinfo=dt.UTC)
    except ValueError:
        return ""
    return f"{moment:%Y-%m-%d %H:%M:%S} +0000 UTC"
