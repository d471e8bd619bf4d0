"""Parses schedules, and calculates their times with the library cronsim.

A schedule is a word such as @daily, or the five fields of crontab(5). Times are UTC, unless it
begins with CRON_TZ=ZONE. When the clocks of that zone change, a job at a fixed time still runs once
on that day, as with Debian's cron.
"""

import datetime as dt
import functools
import re
import zoneinfo
from typing import NamedTuple

from cronsim import CronSim, CronSimError

from common.errors import Invalid

_ZONE = "CRON_TZ="
_SHORT = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
# One item of a list. This leaves out the library's own extensions, such as L and mon#2.
_ITEM = re.compile(r"(\*|([0-9]{1,4}|[a-z]{3})(-([0-9]{1,4}|[a-z]{3}))?)(/[0-9]{1,4})?")
_ALLOWED = "use minutes 0-59, hours 0-23, days 1-31, months 1-12, weekdays 0-7"


class Cron(NamedTuple):
    """A valid schedule: its five fields, and their time zone."""

    fields: str
    zone: dt.tzinfo

    def next_after(self, moment: dt.datetime) -> dt.datetime | None:
        """Return the first time of the schedule after `moment`, in UTC, or None."""
        return _next_after(self, moment.astimezone(dt.UTC))


@functools.lru_cache(maxsize=256)  # the leader's loops ask about the last run again and again
def _next_after(cron: Cron, moment: dt.datetime) -> dt.datetime | None:
    # In the hour that repeats when clocks are set back, the library also gives earlier times.
    local = CronSim(cron.fields, moment.astimezone(cron.zone))
    return next((t for one in local if (t := one.astimezone(dt.UTC)) > moment), None)


def has_time_zone(text: str) -> bool:
    """Whether the schedule `text` has a time zone."""
    return text.lstrip().upper().startswith(_ZONE)


@functools.lru_cache(maxsize=1024)
def parse(text: str) -> Cron:
    """Parse a schedule. Raises Invalid, also for a time that never occurs, such as 30 February."""
    words, shown = text.split(), repr(text[:80])
    zone = _zone(words.pop(0)[len(_ZONE) :], shown) if has_time_zone(text) else dt.UTC
    joined = " ".join(words).lower()
    cron = Cron(_SHORT.get(joined, joined), zone)
    if cron.fields.count(" ") != 4:
        raise Invalid(
            f"schedule {shown} is not valid; write minute, hour, day, month and weekday, "
            f"as in '*/5 * * * *', or {', '.join(_SHORT)}"
        )
    for item in re.split("[ ,]", cron.fields):
        if not _ITEM.fullmatch(item):
            raise Invalid(f"schedule {shown}: {item[:20]!r} is not a number, name, range or step")
    try:
        first = cron.next_after(dt.datetime(2024, 1, 1, tzinfo=dt.UTC))
    except CronSimError as error:
        raise Invalid(f"schedule {shown}: {str(error).lower()}; {_ALLOWED}") from error
    if first is None:
        raise Invalid(f"schedule {shown} never occurs; check its day and month")
    return cron


def _zone(name: str, shown: str) -> dt.tzinfo:
    try:
        if name != "localtime":  # which could differ between the managers
            return zoneinfo.ZoneInfo(name)
    except (LookupError, ValueError, OSError):
        pass
    raise Invalid(
        f"schedule {shown}: unknown time zone {name[:40]!r}; write one such as Europe/Berlin, as "
        "`timedatectl list-timezones` does"
    )
