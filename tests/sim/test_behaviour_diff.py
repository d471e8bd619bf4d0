"""`behaviour-diff` is silent about equal code, and notices changes that are planted in it."""

import datetime as dt
import functools
import re

import pytest
from msgspec.structs import replace

from common.errors import Conflict
from common.reason_codes import NO_CAUSE
from manager.api import stacks
from tests.support.behaviour_diff.__main__ import run
from tests.support.behaviour_diff.checkout import start_player
from tests.support.behaviour_diff.play_server import play_here
from tests.support.ci_sample import first_in_ci
from tests.support.finders.cluster_finder.generator import generate
from tests.support.paths import ROOT
from tests.support.scenarios.text_format import parse, to_text
from worker.agent import redis_dumps

STORY = parse("""machines m1 w1
file compose.yaml
    services:
      web: {image: web:1, ports: ["8080:80"], environment: {COLOR: $COLOR}}
      queue: {image: redis:7}
      wiki: {image: wiki:1}
put .env: COLOR=red
shoal stack deploy shop
write shop_queue /data/dump.rdb: jobs
write shop_wiki /data/home.md: Welcome
shoal stack env set shop COLOR=blue
crash shop_queue
edit compose.yaml: redis:7 -> redis:8
shoal stack deploy shop
""")
USUAL_SEEDS = range(100)


@pytest.fixture
def _each_seed_has_the_story(monkeypatch):
    monkeypatch.setattr("tests.support.behaviour_diff.__main__.generate", lambda seed: STORY)


@functools.cache
def unchanged_reply():
    return play_here(STORY)


def with_planted(plant):
    def play_both(scenario):
        base = unchanged_reply() if scenario == STORY else play_here(scenario)
        with pytest.MonkeyPatch.context() as patch:
            plant(patch)
            return base, play_here(scenario)

    return play_both


def refuse_changes_of_redis(patch):
    def check(view, old, new):
        if new.spec.task_template.container_spec.image.startswith("redis:8"):
            raise Conflict("a guard is too strict")

    patch.setattr("manager.volume_rules.replica_changes.check_database_scale", check)


def restart_later(patch):
    patch.setattr("manager.orchestrator.restart._delay", lambda *_: dt.timedelta(seconds=9))


def rename_kept_volumes(patch):
    patch.setattr("common.volumes.anonymous_volumes.volume_name", lambda name, _: f"{name}-kept")


def set_each_dump_aside(patch):
    set_aside = redis_dumps.set_aside_stale

    def as_stale(engine, task, container):
        return set_aside(engine, replace(task, has_stale_dump=True), container)

    patch.setattr(redis_dumps, "set_aside_stale", as_stale)


def force_each_update(patch):
    put_service = stacks.put_service
    patch.setattr(stacks, "put_service", lambda *args, **_: put_service(*args, force=True))


@pytest.mark.parametrize(
    ("plant", "heading", "text"),
    first_in_ci(
        (refuse_changes_of_redis, "A new refusal", "exit code 1, was 0"),
        (restart_later, "A longer gap", "shop_queue does not serve for"),
        (rename_kept_volumes, "Another volume", "shop_wiki has shop_wiki-kept:/data"),
        (set_each_dump_aside, "Another volume", "a task of shop_queue has lost"),
        (force_each_update, "A needless restart", "shop_wiki starts 1 tasks, was 0"),
    ),
)
@pytest.mark.usefixtures("_each_seed_has_the_story")
def test_a_planted_change_is_listed_under_its_kind(plant, heading, text, capsys):
    assert run(with_planted(plant), [0], shrink=False) == 1
    groups = capsys.readouterr().out.split("\n\n")
    assert any(group.startswith(heading) and text in group for group in groups), groups[:3]


@pytest.mark.usefixtures("_each_seed_has_the_story")
def test_equal_code_in_another_process_gives_no_output(capsys):
    with start_player(ROOT) as play:
        reply = play(STORY)
    assert reply == unchanged_reply()
    assert run(lambda _: (unchanged_reply(), reply), [0], shrink=True) == 0
    assert capsys.readouterr() == ("", "")


def stop_first_in_drains(patch):
    patch.setattr("manager.orchestrator.graceful_drain._may_run_twice", lambda *_: False)


def allow_each_stop(patch):
    patch.setattr("manager.orchestrator.stop_gate.StopGate.obstacle", lambda *_: NO_CAUSE)


def skip_front_trials(patch):
    patch.setattr("manager.verdicts.fronts.find_fronts", lambda *_: [])


@pytest.mark.release_check
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("plant", "needs"),
    [
        (set_each_dump_aside, "dump.rdb"),
        (stop_first_in_drains, "drain"),
        (allow_each_stop, "freeze|power-off|cut-off"),
        (skip_front_trials, "(?s)nginx.*-500"),
    ],
)
def test_the_usual_seeds_notice_a_planted_change(plant, needs):
    """Seeds whose text lacks `needs` are left out, to save time."""
    seeds = [seed for seed in USUAL_SEEDS if re.search(needs, to_text(generate(seed)))]
    assert any(run(with_planted(plant), [seed], shrink=False) == 1 for seed in seeds)
