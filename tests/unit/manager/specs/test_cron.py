"""Tests cron expressions."""

import datetime as dt
import random

import pytest

from common.errors import Invalid
from manager.specs import cron


def after(text: str, moment: str, count: int = 1) -> list[str]:
    found, now = [], dt.datetime.fromisoformat(moment).replace(tzinfo=dt.UTC)
    for _ in range(count):
        following = cron.parse(text).next_after(now)
        assert following is not None
        now = following
        found.append(now.strftime("%Y-%m-%d %H:%M"))
    return found


@pytest.mark.parametrize(
    ("text", "moment", "expected"),
    [
        ("* * * * *", "2024-01-01 00:00:00", "2024-01-01 00:01"),
        ("* * * * *", "2024-12-31 23:59:59.9", "2025-01-01 00:00"),
        ("*/15 * * * *", "2024-01-01 00:16", "2024-01-01 00:30"),
        ("5/20 * * * *", "2024-01-01 00:26", "2024-01-01 00:45"),
        ("10-50/20 3 * * *", "2024-01-01 03:30", "2024-01-01 03:50"),
        ("0 0 29 2 *", "2024-03-01 00:00", "2028-02-29 00:00"),
        ("0 0 29 2 */7", "2088-02-29 00:00", "2128-02-29 00:00"),  # only on Sundays
        ("0 0 1 3 */7", "2026-03-01 00:00", "2037-03-01 00:00"),
        ("30 9 * * mon-fri", "2024-01-06 08:00", "2024-01-08 09:30"),  # this day is a Saturday
        ("0 0 * * 7", "2024-01-01 00:00", "2024-01-07 00:00"),
        ("0 0 13 * fri", "2024-01-01 00:00", "2024-01-05 00:00"),  # one of the two days is enough
        ("0 12 1,15 jun,DEC *", "2024-06-02 00:00", "2024-06-15 12:00"),
        ("@hourly", "2024-01-01 10:00", "2024-01-01 11:00"),
        ("@Weekly", "2024-01-01 10:00", "2024-01-07 00:00"),
    ],
)
def test_a_schedule_gives_the_next_time(text: str, moment: str, expected: str) -> None:
    assert after(text, moment) == [expected]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "* * * *",
        "* * * * * *",
        "60 * * * *",
        "* 24 * * *",
        "* * 0 * *",
        "* * * 13 *",
        "* * * * 8",
        "5-1 * * * *",
        "*/0 * * * *",
        "a * * * *",
        "0 0 30 2 *",
        "@never",
        "0 0 L * *",
        "0 0 * * mon#2",
        "CRON_TZ=Mars/Base @daily",
        "CRON_TZ=../../etc/passwd @daily",
        "CRON_TZ=Europe @daily",
        "CRON_TZ=localtime @daily",
        "CRON_TZ=UTC",
        "-1 * * * *",
        "1,, * * * *",
        "٣ * * * *",
        "99999999999999999999 * * * *",
        "00599 * * * *",
    ],
)
def test_invalid_schedules_are_refused(text: str) -> None:
    with pytest.raises(Invalid, match="schedule"):
        cron.parse(text)


def test_a_schedule_gives_the_same_times_as_a_check_of_each_minute() -> None:
    rng = random.Random(3)
    for _ in range(40):
        minute, hour = rng.randrange(60), rng.randrange(24)
        text = rng.choice([f"{minute} */{rng.randint(1, 9)} * * *", f"{minute} {hour} */9 * 1-3"])
        step = int(text.split()[1][2:]) if "*/9 * 1-3" not in text else 0
        now = dt.datetime(2024, rng.randint(1, 12), 27, hour, minute, tzinfo=dt.UTC)
        found = cron.parse(text).next_after(now)
        now += dt.timedelta(minutes=1)
        while not (
            now.minute == minute
            and (now.hour % step == 0 if step else now.hour == hour)
            and (step or (now.day % 9 == 1 and now.isoweekday() <= 3))
        ):
            now += dt.timedelta(minutes=1)
        assert found == now


def test_a_fixed_time_comes_once_on_the_days_when_the_clocks_change() -> None:
    nightly = "CRON_TZ=Europe/Berlin 30 2 * * *"
    spring = ["2024-03-30 01:30", "2024-03-31 01:00", "2024-04-01 00:30"]
    assert after(nightly, "2024-03-30 00:00", 3) == spring
    autumn = ["2024-10-26 00:30", "2024-10-27 00:30", "2024-10-28 01:30"]
    assert after(nightly, "2024-10-26 00:00", 3) == autumn
    assert after(nightly, "2024-10-27 01:10") == autumn[2:]  # from the repeated hour
