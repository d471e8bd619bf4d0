"""`behaviour-diff` is silent about equal code, and notices changes that are planted in it."""

import datetime as dt
import functools

import pytest

from common.errors import Conflict
from manager.api import stacks
from tests.support.behaviour_diff.__main__ import run
from tests.support.behaviour_diff.checkout import start_player
from tests.support.behaviour_diff.generator import generate
from tests.support.behaviour_diff.play_server import play_here
from tests.support.ci_sample import first_in_ci
from tests.support.paths import ROOT

# It has a wiki and a Redis with files, a crash of that Redis, `env set`, a release and a rollback.
SEED = 814


@functools.cache
def unchanged_reply():
    return play_here(generate(SEED))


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
    patch.setattr("worker.agent.redis_dumps.writing_program", lambda _: "redis")  # of any text
    patch.setattr("worker.agent.redis_dumps.is_too_new", lambda *_: True)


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
def test_a_planted_change_is_listed_under_its_kind(plant, heading, text, monkeypatch, capsys):
    base = unchanged_reply()
    plant(monkeypatch)
    assert run(lambda scenario: (base, play_here(scenario)), [SEED], shrink=False) == 1
    groups = capsys.readouterr().out.split("\n\n")
    assert any(group.startswith(heading) and text in group for group in groups), groups[:3]


def test_equal_code_in_another_process_gives_no_output(capsys):
    with start_player(ROOT) as play:
        reply = play(generate(SEED))
    assert reply == unchanged_reply()
    assert run(lambda _: (unchanged_reply(), reply), [SEED], shrink=True) == 0
    assert capsys.readouterr() == ("", "")
