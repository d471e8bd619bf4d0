"""Tests the processes that `docker top` shows."""

import datetime as dt
import os
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from common.errors import Conflict
from common.model.container import ContainerCreate
from tests.support.fakes.fake_shim import Kept, fake_engine
from worker.engine import stats_and_top

NOW = dt.datetime(2026, 12, 24, 16, 30, tzinfo=dt.UTC)


@pytest.mark.parametrize(
    ("ago", "text"),
    [
        (dt.timedelta(hours=2), "14:30"),
        (dt.timedelta(hours=17), "Dec23"),
        (dt.timedelta(days=365), "2025"),
    ],
)
def test_an_old_process_shows_the_day_or_year_of_its_start(ago: dt.timedelta, text: str) -> None:
    assert stats_and_top.format_start_time(NOW - ago, NOW) == text


def test_a_cpu_time_above_a_day_begins_with_the_days() -> None:
    assert stats_and_top.format_cpu_time(86399) == "23:59:59"
    assert stats_and_top.format_cpu_time(4 * 86400 + 61) == "4-00:01:01"


def test_the_name_of_a_process_can_have_any_bytes() -> None:
    """The kernel cuts off a name after 15 bytes, even in the middle of a letter."""
    own = Path("/proc/self/comm")
    before = own.read_bytes()
    own.write_bytes("обработчик".encode())
    try:
        process = stats_and_top._process(os.getpid(), NOW)
    finally:
        own.write_bytes(before)
    assert process is not None
    assert process[1] == str(os.getpid())


@pytest.mark.real_time
async def test_a_container_that_has_just_ended_has_no_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its cgroup is gone, but its end is not recorded yet."""
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    ref = await engine.create(ContainerCreate(image="img"), "web")
    engine.find(ref).current.status = "running"
    for arguments in ("", "-o pid"):
        with pytest.raises(Conflict, match="web is not running"):
            await engine.statistics.top("web", arguments)
    await engine.close()


@pytest.mark.parametrize("arguments", ["-o pid,comm", "-f", "u", "aux", "axf", "-e --sort rss"])
def test_options_of_ps_need_not_select_the_containers_processes(arguments: str) -> None:
    """By itself, ps shows only processes with the user and the terminal of its caller."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as process:
        hierarchy: Any = SimpleNamespace(pids=lambda _: [process.pid])
        assert len(stats_and_top.run_ps(hierarchy, "", arguments)["Processes"]) == 1
