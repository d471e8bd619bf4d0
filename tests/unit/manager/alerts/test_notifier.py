"""Tests what receivers hear, and when, with a simulated cluster."""

import asyncio
import contextlib
import random
import re

import pytest

from common.errors import Conflict
from common.ids import IdGenerator
from common.model.alert import Alert, AlertCreate
from common.model.node import NodeState
from common.protocol.problem import Problem
from manager.alerts import notifications
from manager.alerts.notifier import Notifier
from manager.alerts.webhook import DeliveryResult
from manager.api.alerts import Alerts
from manager.diagnosis import checks
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.orchestrator.conftest import full_world

__all__ = ["full_world"]
DOWN, READY = NodeState.DOWN, NodeState.READY
OUTAGE = "\nerror n1: is down\n  these services wait for it: db\n"


class Receivers:
    def __init__(self, world):
        self.world, self.messages, self.beats, self.error = world, [], 0, ""
        self.alerts, self.running = Alerts(world.store, IdGenerator(random.Random(2))), None
        self.retry_after_s = 0
        self.posts = 0  # also those that have failed

    async def call(self, alert, text):
        self.posts += not alert.is_heartbeat
        if not self.error and alert.is_heartbeat:
            self.beats += 1
        elif not self.error:
            self.messages.append(text)
        return DeliveryResult(self.error, self.retry_after_s)

    async def new_leader(self):
        await self.stop()
        store = self.world.store
        self.notifier = Notifier(store=store, clock=LoopClock(), managers=list, call=self.call)
        self.running = asyncio.get_running_loop().create_task(self.notifier.run(list))

    async def stop(self):
        if self.running is not None:
            self.running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self.running

    async def after(self, seconds):
        """Return the messages and the number of heartbeats in this time."""
        self.messages, self.beats = [], 0
        await asyncio.sleep(seconds)
        return self.messages, self.beats

    def warnings(self):
        return [
            one
            for one in run_checks(ClusterSnapshot(self.world.store.view(), LoopClock().now()))
            if one.kind == "alert"
        ]


@pytest.fixture
async def heard(full_world):
    heard = Receivers(full_world)
    await full_world.create("db", constraints=["node.id==n1"])
    await heard.alerts.add(AlertCreate(url="http://chat.test/secret"))
    await heard.alerts.add(AlertCreate(url="http://watch.test/secret", is_heartbeat=True))
    await heard.new_leader()
    await asyncio.sleep(61)
    yield heard
    await heard.stop()


async def test_an_error_is_told_after_a_minute_and_its_end_once(heard):
    assert await heard.after(600) == ([], 10)
    await heard.world.node("n1", state=DOWN)
    assert (await heard.after(55))[0] == []
    [text], _ = await heard.after(30)
    assert OUTAGE in text
    assert await heard.after(3600) == ([], 0)
    await heard.world.node("n1", state=READY)
    assert await heard.after(160) == ([], 0)
    [text], beats = await heard.after(3600)
    assert beats >= 59
    assert "\nended: db has had no error" in text
    assert OUTAGE not in text
    assert [alert.told for alert in heard.world.store.view().find(Alert)] == [(), ()]


async def test_short_errors_are_not_told(heard):
    for _ in range(5):
        await heard.world.node("n1", state=DOWN)
        assert (await heard.after(40))[0] == []
        await heard.world.node("n1", state=READY)
        assert (await heard.after(300))[0] == []


@pytest.mark.parametrize(("down_s", "up_s"), [(20, 20), (90, 30), (70, 150)])
async def test_an_error_that_comes_and_goes_is_told_once(heard, down_s, up_s):
    said = []
    for _ in range(10):
        await heard.world.node("n1", state=DOWN)
        said += (await heard.after(down_s))[0]
        await heard.world.node("n1", state=READY)
        said += (await heard.after(up_s))[0]
    assert "".join(said).count(OUTAGE) == 1
    assert "ended" not in "".join(said)


async def test_a_new_leader_repeats_nothing_and_tells_of_the_end(heard):
    await heard.world.node("n1", state=DOWN)
    assert (await heard.after(120))[0]
    await heard.new_leader()
    assert await heard.after(600) == ([], 0)
    await heard.world.node("n1", state=READY)
    await heard.new_leader()
    [text], _ = await heard.after(600)
    assert "ended: db" in text


async def test_a_message_that_cannot_be_delivered_is_a_warning_until_it_is(heard):
    heard.error = "the answer is HTTP 500"
    await heard.world.node("n1", state=DOWN)
    await heard.after(600)
    assert {(one.name, one.reasons) for one in heard.warnings()} >= {("alert-1", (heard.error,))}
    with pytest.raises(Conflict, match="alert-1 cannot be delivered: the answer is HTTP 500"):
        await heard.notifier.send_test("ALERT-1")
    heard.error = ""
    [text], _ = await heard.after(600)
    assert OUTAGE in text
    await heard.notifier.send_test("heartbeat-1")
    assert heard.warnings() == []


async def test_an_error_that_comes_and_goes_stops_the_heartbeat(heard):
    beats = []
    for _ in range(30):
        await heard.world.node("n1", state=DOWN)
        beats.append((await heard.after(50))[1])
        await heard.world.node("n1", state=READY)
        beats.append((await heard.after(20))[1])
    assert sum(beats[4:]) == 0


async def test_an_error_that_ends_before_it_can_be_delivered_is_told_late(heard):
    heard.error = "cannot connect: Connection refused"  # the chat runs on n1
    await heard.world.node("n1", state=DOWN)
    await heard.after(1800)
    await heard.world.node("n1", state=READY)
    await heard.after(600)
    heard.error = ""
    [text], _ = await heard.after(3600)
    assert text.index(OUTAGE) < text.index("\nended: db ")
    assert heard.warnings() == []


async def test_a_receiver_that_answers_too_late_gets_few_repetitions(heard):
    heard.error = "no answer within 10 seconds"
    await heard.world.node("n1", state=DOWN)
    await heard.after(3600)
    assert 10 < heard.posts < 20
    heard.error = ""
    await heard.notifier.send_test("alert-1")
    [text], _ = await heard.after(16)
    assert OUTAGE in text


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_diagnosis_that_fails_is_told_and_ends_no_error(heard, monkeypatch, hangs):
    async def fail(*_):
        if hangs:
            await asyncio.Event().wait()
        raise KeyError("x")

    await heard.world.node("n1", state=DOWN)
    await heard.after(120)
    with monkeypatch.context() as patch:
        patch.setattr(checks, "diagnose", fail)
        [text], beats = await heard.after(3600)
    assert ("\nerror alerts: " in text, "ended" in text, beats) == (True, False, 0)
    [text], _ = await heard.after(3600)
    assert text.splitlines()[1:] == ["ended: alerts has had no error for 3 minutes"]


async def test_very_many_errors_do_not_hide_the_next_one(heard, monkeypatch):
    problems = [error(f"s{number}") for number in range(notifications.TOLD_MAX + 50)]

    async def find(*_, **__):
        return problems

    monkeypatch.setattr(checks, "diagnose", find)
    assert len((await heard.after(600))[0]) == 1
    problems.append(error("db"))
    [text], _ = await heard.after(600)
    assert text.splitlines()[1:-1] == ["error db: does not run"]
    del problems[0]
    [text], _ = await heard.after(600)
    assert text.splitlines()[1:] == ["ended: s0 has had no error for 3 minutes"]
    assert (
        max(len(one.told) for one in heard.world.store.view().find(Alert)) == notifications.TOLD_MAX
    )


def error(name, text="does not run"):
    return Problem(severity="error", kind="service", name=name, text=text)


def told_in(errors, problems, told, times):
    said = []
    for now in times:
        errors.record_problems(problems(now), now)
        found = errors.build_notification(told)
        said, told = [*said, *found.lines], found.told
    return said, told


def test_an_old_error_does_not_hide_a_new_one_of_the_same_service():
    def problems(now):
        return [error("db", f"{now} backups have failed"), *[error("db")] * (now >= 600)]

    said, _ = told_in(notifications.ErrorTracker(0, ()), problems, (), range(0, 1200, 15))
    assert said == ["error db: 60 backups have failed", "error db: does not run"]


def test_a_name_has_no_end_while_another_object_of_that_name_has_an_error():
    backup = Problem(severity="error", kind="backup", name="db", text="the backup has failed")
    errors = notifications.ErrorTracker(0, ())
    _, told = told_in(errors, lambda _: [error("db"), backup], (), range(0, 600, 15))
    said, told = told_in(errors, lambda _: [backup], told, range(600, 1200, 15))
    assert said == []
    said, told = told_in(errors, lambda _: [], told, range(1200, 1800, 15))
    assert (said, told) == (["ended: db has had no error for 3 minutes"], ())


@pytest.mark.parametrize("seed", range(30))
def test_each_error_that_was_told_gets_one_end(seed):
    rng, present = random.Random(seed), {}

    def problems(now):
        name = rng.choice("abc")
        if rng.random() < 0.2:
            present[name] = rng.choice(["", "", "waits", "crashes", "is slow"])
        return [error(name, text) for name, text in present.items() if text and now < 9000]

    said, told = told_in(notifications.ErrorTracker(0, ()), problems, (), range(0, 9300, 15))
    for name in "abc":
        story = "".join(line[1] for line in said if line.split()[1].rstrip(":") == name)
        assert re.fullmatch("(r+n)+", story), "errors, and then their end"
    assert told == ()


@pytest.mark.release_check
def test_very_many_errors_fit_into_one_message():
    many = [error(f"s{number}", "x\n" * 5000) for number in range(2000)]
    said, _ = told_in(notifications.ErrorTracker(0, ()), lambda _: many, (), range(0, 150, 15))
    text = notifications.format_message("m" * 300, said)
    assert len(said) == 2000
    assert "… and 1992 more" in text
    assert len(text) < 1950
    assert text.count("\n") == notifications.LINES_MAX + 2


async def test_a_receiver_gets_the_pause_that_it_asks_for(heard):
    heard.error, heard.retry_after_s = "HTTP 429", 600
    await heard.world.node("n1", state=NodeState.DOWN)
    await heard.after(600)
    assert heard.posts == 1
    heard.error = ""
    assert len((await heard.after(200))[0]) == 1


def test_many_ends_share_a_line():
    many = [error(name) for name in "abcdefghi"]
    errors = notifications.ErrorTracker(0, ())
    _, told = told_in(errors, lambda _: many, (), range(0, 150, 15))
    said, _ = told_in(errors, lambda _: [], told, range(150, 600, 15))
    assert said == ["ended: a, b, c, d, e, f, g, h, i have had no error for 3 minutes"]
