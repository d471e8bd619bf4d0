"""Kills the creation of a volume before each of its changes to a directory."""

import datetime as dt
import itertools
import os
from functools import partial

import pytest

from worker.volumes.api_json import Volume
from worker.volumes.directories import VolumeDirectories

VOLUME = Volume(name="data", created_at=dt.datetime(2026, 1, 1, tzinfo=dt.UTC))


class Killed(BaseException):
    pass


def unless_killed(countdown, call, *args, **options):
    if next(countdown) <= 0:
        raise Killed
    return call(*args, **options)


def test_the_next_daemon_finds_the_whole_volume_or_nothing(tmp_path):
    for steps in itertools.count():
        directories = VolumeDirectories(tmp_path / str(steps))
        directories.load_all(lambda _: False)
        countdown = itertools.count(steps, -1)
        with pytest.MonkeyPatch.context() as patch:
            for name in ("mkdir", "chmod", "rename", "replace"):
                patch.setattr(os, name, partial(unless_killed, countdown, getattr(os, name)))
            try:
                directories.create(VOLUME, pending=False, sync=False)
                break
            except Killed:
                pass
        found = directories.load_all(lambda _: False)
        assert found in ({}, {"data": VOLUME})
        assert os.listdir(directories.root) == list(found), f"killed after {steps} steps"
    assert steps > 3
    assert directories.load_all(lambda _: False) == {"data": VOLUME}
