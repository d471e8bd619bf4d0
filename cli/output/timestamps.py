"""Converts times in the API's form to datetime, and to the form of Docker's lists."""

import datetime as dt
import re


def format_timestamp(text: str | float) -> str:
    """Return a time in the long form of Docker's lists: 2024-05-01 10:00:00 +0000 UTC."""
    moment = parse_api_time(text)
    return "" if moment is None else moment.astimezone().strftime("%Y-%m-%d %H:%M:%S %z %Z")


def parse_api_time(text: str | float) -> dt.datetime | None:
    """Return a time in the API's form as datetime, or None if it means "never".

    "" and times in the year 1 mean "never".
    """
    if isinstance(text, int | float):
        return dt.datetime.fromtimestamp(text, dt.UTC)
    if not text or text.startswith("0001-"):
        return None
    # Cut nanoseconds to microseconds, because datetime cannot store more.
    return dt.datetime.fromisoformat(re.sub(r"(\.\d{6})\d+", r"\1", text).replace("Z", "+00:00"))
