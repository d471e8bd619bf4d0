"""Tests decisions of the engine that need no kernel: restarts, health, log lines, events."""

import asyncio
import datetime as dt
import random
from typing import Any

import pytest

from common import random_names
from common.clock import SystemClock
from common.errors import Conflict, Invalid
from common.model.container import RestartPolicy
from common.model.task import SECOND, HealthConfig
from tests.support.fakes.memory_proposer import LoopClock
from worker.engine import restart_policy
from worker.engine.container_table import NameRegistry
from worker.engine.events import EventBus, matches_filters
from worker.engine.health import HealthTracker, health_check_command, health_settings
from worker.engine.inspect import format_duration
from worker.engine.logs.container_logs import LineAssembler
from worker.runtime import logfile


def restart_delay(name: str, **changes: object) -> float | None:
    facts = {"exit_code": 1, "manually_stopped": False, "restarts": 0, "ran_s": 1.0, "last_s": 0.0}
    rule = RestartPolicy(name=name, maximum_retry_count=3)
    return restart_policy.restart_delay_s(rule, **{**facts, **changes})  # type: ignore[arg-type]


def test_restart_policies_decide_whether_and_when_to_restart() -> None:
    assert restart_delay("no") is None
    assert restart_delay("") is None
    assert restart_delay("always", exit_code=0) == 0.1
    assert restart_delay("always", manually_stopped=True) is None
    assert restart_delay("on-failure", exit_code=0) is None
    assert restart_delay("on-failure", restarts=2) == 0.1
    assert restart_delay("on-failure", restarts=3) is None
    assert restart_delay("unless-stopped", last_s=0.4) == 0.8
    assert restart_delay("always", last_s=50.0) == 60.0
    assert restart_delay("always", last_s=50.0, ran_s=11.0) == 0.1


def test_restart_policies_apply_when_the_daemon_starts() -> None:
    def at_boot(name: str, code: int, stopped: bool = False, restarts: int = 0) -> bool:
        rule = RestartPolicy(name=name, maximum_retry_count=3 if name == "on-failure" else 0)
        return restart_policy.should_start_at_boot(
            rule, exit_code=code, manually_stopped=stopped, restarts=restarts
        )

    assert at_boot("always", 0, stopped=True)
    assert not at_boot("unless-stopped", 137, stopped=True)
    assert at_boot("unless-stopped", 0)
    assert at_boot("on-failure", 255, restarts=2)
    assert not at_boot("on-failure", 255, restarts=3)
    assert not at_boot("on-failure", 137, stopped=True)
    assert not at_boot("on-failure", 0)
    assert not at_boot("no", 1)


def test_early_health_checks_do_not_make_a_container_unhealthy_sooner() -> None:
    """Frequent first checks must not make a slow service unhealthy sooner than in Docker."""
    verdict = HealthTracker(health_settings(HealthConfig(test=("CMD",), interval=30 * SECOND)))
    at = 0.0
    while verdict.status == "starting":
        verdict.record_result(at, False)
        if verdict.status == "starting":
            assert verdict.next_check_delay_s(at) <= 1.0
            at += verdict.next_check_delay_s(at)
    assert 89 < at < 93
    verdict.record_result(at, True)
    assert (verdict.status, verdict.streak, verdict.next_check_delay_s(at)) == ("healthy", 0, 30.0)


def test_failed_health_checks_in_the_start_period_do_not_count() -> None:
    config = HealthConfig(test=("CMD",), interval=SECOND, start_period=20 * SECOND, retries=1)
    verdict = HealthTracker(health_settings(config))
    for at in range(20):
        verdict.record_result(float(at), False)
    assert (verdict.status, verdict.streak) == ("starting", 0)
    verdict.record_result(20.5, False)
    assert verdict.status == "unhealthy"


def test_a_healthy_container_is_unhealthy_after_the_set_retries() -> None:
    verdict = HealthTracker(
        health_settings(HealthConfig(test=("CMD",), interval=SECOND, retries=2))
    )
    verdict.record_result(0.1, True)
    verdict.record_result(1.1, False)
    assert verdict.status == "healthy"
    verdict.record_result(2.1, False)
    assert verdict.status == "unhealthy"


def test_cmd_shell_health_checks_run_in_a_shell() -> None:
    assert health_check_command(HealthConfig(test=("CMD", "a", "b")), None) == ("a", "b")
    shell = health_check_command(HealthConfig(test=("CMD-SHELL", "a b")), None)
    assert shell == ("/bin/sh", "-c", "a b")
    assert health_check_command(HealthConfig(test=("CMD-SHELL", "a")), ("ash", "-c")) == (
        "ash",
        "-c",
        "a",
    )


def test_log_frames_are_joined_to_lines_for_each_stream() -> None:
    lines = LineAssembler()
    found = []
    for time, stream, data in ((1, 1, b"a"), (2, 2, b"x\ny"), (3, 1, b"b\nc\n"), (4, 2, b"")):
        found += list(lines.feed(logfile.Frame(time, stream, data, 0)))
    found += list(lines.flush())
    assert [(line.time_ns, line.stream, line.data) for line in found] == [
        (2, 2, b"x\n"),
        (1, 1, b"ab\n"),
        (3, 1, b"c\n"),
        (2, 2, b"y"),
    ]


async def test_events_are_filtered_and_replayed() -> None:
    bus = EventBus(SystemClock())
    bus.publish("container", "create", "id1", {"name": "web", "image": "img", "tier": "a"})
    bus.publish("volume", "create", "vol")
    filters = {"type": ["container"], "container": ["we", "web"], "label": ["tier=a"]}
    stream = bus.subscribe(since_ns=1, filters=filters)
    first = await anext(stream)
    assert (first["Actor"]["ID"], first["Action"]) == ("id1", "create")
    loop = asyncio.get_running_loop()
    following: asyncio.Task[dict[str, Any]] = loop.create_task(anext(stream))  # type: ignore[arg-type]
    await asyncio.sleep(0)
    bus.publish("container", "start", "id2", {"name": "db", "tier": "a"})
    bus.publish("container", "health_status: healthy", "id1", {"name": "web", "tier": "a"})
    assert (await following)["Action"] == "health_status: healthy"
    await stream.aclose()  # type: ignore[attr-defined]


def test_event_filters_match_the_action_and_the_object() -> None:
    event = {"Type": "container", "Action": "exec_start: ls -l", "scope": "local",
             "Actor": {"ID": "abc", "Attributes": {"name": "web"}}}  # fmt: skip
    assert matches_filters(event, {"event": ["exec_start"]})
    assert not matches_filters(event, {"event": ["exec_die"]})
    assert matches_filters(event, {"container": ["ab"]})
    assert not matches_filters(event, {"volume": ["abc"]})
    assert not matches_filters(event, {"odd": ["x"]})


async def test_a_slow_event_subscriber_is_disconnected() -> None:
    bus = EventBus(SystemClock())
    stream = bus.subscribe()
    loop = asyncio.get_running_loop()
    first: asyncio.Task[dict[str, Any]] = loop.create_task(anext(stream))  # type: ignore[arg-type]
    await asyncio.sleep(0)
    for number in range(5000):
        bus.publish("volume", "create", str(number))
    assert (await first)["Actor"]["ID"] != ""
    rest = [event async for event in stream]
    assert len(rest) < 5000


def test_container_names_are_checked_and_unique() -> None:
    taken = NameRegistry(random.Random(1))
    assert taken.reserve("/web", "id1") == "web"
    assert taken.reserve("web", "id1") == "web"
    with pytest.raises(Conflict, match="already in use"):
        taken.reserve("web", "id2")
    for wrong in ("-web", "a b", "/", "a/b"):
        with pytest.raises(Invalid, match="Invalid container name"):
            taken.reserve(wrong, "id3")
    taken.release("web", "id2")
    assert taken.find("web") == "id1"
    taken.release("web", "id1")
    assert taken.find("web") == ""
    known: dict[str, str] = {}
    for number in range(4000):
        known[random_names.generate(random.Random(number), known)] = ""
    assert len(known) == 4000


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "Less than a second"), (1, "1 second"), (59, "59 seconds"), (60, "About a minute"),
     (3599, "59 minutes"), (3600, "About an hour"), (7200, "2 hours"), (86400 * 3, "3 days"),
     (86400 * 20, "2 weeks")],
)  # fmt: skip
def test_durations_are_written_like_in_docker(seconds: int, text: str) -> None:
    assert format_duration(dt.timedelta(seconds=seconds)) == text


async def test_a_slow_subscriber_gets_the_events_up_to_its_end_time() -> None:
    clock = LoopClock()
    bus = EventBus(clock)
    loop = asyncio.get_running_loop()
    for at, name in ((1, "a"), (2, "b"), (15, "late")):
        loop.call_later(at, bus.publish, "volume", "create", name)
    seen = []
    async for event in bus.subscribe(until_ns=int(clock.now().timestamp() + 10) * 10**9):
        await asyncio.sleep(20)
        seen.append(event["Actor"]["ID"])
    assert seen == ["a", "b"]
