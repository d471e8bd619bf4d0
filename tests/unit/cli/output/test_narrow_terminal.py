"""Tests what tables and messages keep on a terminal of 80 columns."""

import functools
import os
import random
import sys
import termios

import click
import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.commands.monitoring.audit import audit
from cli.main import shoal
from cli.output import sanitize_terminal
from cli.output.fit_table import fit_columns
from cli.output.views.dry_run_plan import show_plan
from cli.output.views.local_volumes import show_remaining_volumes
from cli.output.views.service_history import show_history
from cli.output.views.tasks import show_tasks
from cli.output.word_wrap import wrap_text
from cli.waiting.deployment import show_object_changes

DIGEST = "sha256:d1d1ba32aab7" + "0" * 52


class Daemon(Client):
    def __init__(self, answer):
        self.get = lambda *_, **__: answer


@pytest.fixture
def shown(monkeypatch):
    """Return a function that returns the lines that its argument prints to a terminal."""

    def run(show, *, may_overflow=False):
        reader, writer = os.openpty()
        termios.tcsetwinsize(writer, (24, 80))
        with open(writer, "w", encoding="utf-8") as terminal, monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", terminal)
            patch.setattr(sys, "stderr", terminal)
            patch.setenv("COLUMNS", "80")
            patch.setenv("NO_COLOR", "1")
            sanitize_terminal.install_output_filter()
            show()
            click.echo("END")
            text = b""
            while not text.endswith(b"END\r\n"):
                text += os.read(reader, 4096)
        os.close(reader)
        lines = text.decode().splitlines()[:-1]
        assert may_overflow or max(map(len, lines)) <= 80, lines
        return lines

    return run


def test_messages_break_between_words_but_not_within_a_command(shown):
    command = "shoal service update --constraint-rm node.hostname==m1 notes_web"
    text = f"Note: {'a long explanation ' * 6}of it; to mend it: {command}"
    lines = shown(lambda: click.echo(text, err=True))
    assert " ".join(lines).split() == text.split()
    assert lines[-1] == f"  {command}"


def test_wrapping_keeps_every_word():
    rng = random.Random(1)
    for _ in range(500):
        words = rng.choices(
            ["a", "run:", "shoal", "x;", "end.", "é" * 30, " "], k=rng.randrange(20)
        )
        assert " ".join(wrap_text(" ".join(words), 20)).split() == " ".join(words).split()


def test_the_plan_of_a_drain_keeps_names_reasons_and_commands(shown):
    reason = "waits for m3, which is drained and has its volumes notes_pgdata and notes_media"
    step = {"Action": "wait", "Service": "notes_db", "Slot": 1, "FromNode": "m3", "ToNode": ""}
    plan = {"Steps": [step | {"Reason": reason}], "Counts": {"wait": 1}}
    volume = {"Name": "notes_pgdata", "Size": 1, "Containers": [], "Obstacle": ""}
    volume["Services"] = ["notes_db", "notes_db-backup"]
    lines = shown(lambda: (show_plan(plan, "table"), show_remaining_volumes([volume], "m3")))
    assert reason in " ".join(" ".join(lines).split())
    assert "    shoal volume move notes_pgdata NODE" in lines


def test_the_audit_log_loses_nothing(shown):
    record = {"Time": "2026-01-02T03:04:05Z", "Who": "ci-of-notes", "Action": "update", "Count": 12}
    record |= {"Refused": True, "Kind": "service", "Name": "notes_migrate", "Stack": "notes"}
    record |= {"Node": "m1", "Error": "the role deploy may not use a bind mount"}
    record |= {"Changes": ["Image: web:1 → shoal.invalid/notes_web"]}

    def show():
        audit.main([], obj=Daemon([record]), standalone_mode=False)

    text = " ".join(shown(show))
    for part in ("update refused (12 times)", "notes_migrate", "stack: notes", "m1", "bind mount"):
        assert part in text
    assert ("notes_web" in text, "shoal.invalid" in text) == (True, False)


def test_a_history_keeps_its_times_and_the_start_of_digests(shown):
    def revision(number, image):
        spec = {"TaskTemplate": {"ContainerSpec": {"Image": image}}, "Labels": {"n": str(number)}}
        said = {"CreatedAt": "2020-01-02T03:04:05Z", "By": "ci-of-notes", "Cause": "rollback to 12"}
        return said | {"Revision": number, "Spec": spec}

    found = [revision(2, f"shoal.invalid/notes_web@{DIGEST}"), revision(1, f"web:1@{DIGEST}")]
    head, row, *_ = shown(lambda: show_history(Daemon(found), "web", quiet=False, output="table"))
    assert "CREATED" in head
    assert "notes_web@d1d1ba3" in row


@pytest.mark.parametrize(
    ("image", "width", "cell"),
    [
        ("docker.io/restic/restic", 16, "…/restic/restic"),
        ("restic/restic", 10, "…/restic"),
        ("example.com/a-long-name:1.25", 12, "a-long…:1.25"),
        ("a-long-name:a-very-long-tag", 12, "a…:a-very-l…"),
        (f"shoal.invalid/notes_web@{DIGEST}", 20, "notes_web@d1d1ba32aa"),
        (f"shoal.invalid/notes_web@{DIGEST}", 14, "notes…@d1d1ba3"),
    ],
)
def test_a_cut_image_can_be_recognised(image, width, cell):
    columns, gap = fit_columns([["N", "a"], ["IMAGE", image]], width + 3)
    assert (columns[1][1], gap) == (cell, 2)


def test_scale_can_be_quiet_like_update():
    assert "-q, --quiet" in CliRunner().invoke(shoal, ["service", "scale", "--help"]).output


def test_only_scripts_and_no_trunc_get_the_host_of_built_images(shown):
    image = f"shoal.invalid/web@{DIGEST}"
    task = {"ID": "t" * 25, "CreatedAt": "", "DesiredState": "running", "Slot": 1}
    task |= {"Status": {"State": "running", "Timestamp": ""}}
    task |= {"Spec": {"ContainerSpec": {"Image": image}}}

    def text(output="table", **how):
        show = functools.partial(show_tasks, Daemon([]), [task], quiet=False, output=output, **how)
        return " ".join(shown(show, may_overflow=bool(how)))

    assert " web@" in text()
    assert text("{{.Image}}") == "shoal.invalid/web@sha256:d1d1ba32aab7"
    assert {task["ID"], image} <= set(text(no_trunc=True).split())


def test_changes_and_all_lines_of_an_error_break_between_words(shown):
    changed = [f"Image: web:1 → shoal.invalid/web@{DIGEST}", *["StopGracePeriod: 1s → 2s"] * 3]
    part = {"Action": "update", "Kind": "service", "Name": "web", "Changed": changed}
    assert "(Image: web:1 → web;" in shown(lambda: show_object_changes([part], verbose=False))[0]
    lines = shown(lambda: click.echo(f"Error: failed\n    a log line\n{'what to do ' * 9}"))
    assert lines[:2] == ["Error: failed", "    a log line"]
