"""Deploys random projects into a volume, with crashes, while an application writes to it."""

import contextlib
import os
import shutil
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.model.project_mounts import ProjectFile
from worker.volumes.project_file_sync import STAMP, sync

ME = os.geteuid(), os.getegid()
CALLS = "setxattr removexattr fsync link rename unlink mkdir rmdir fchmod fchown"

paths = st.lists(st.sampled_from("ab"), min_size=1, max_size=3).map("/".join)
projects = st.dictionaries(paths, st.sampled_from([b"", b"1", b"2"]), max_size=5).map(
    lambda files: {p: d for p, d in files.items() if not any(o.startswith(f"{p}/") for o in files)}
)
writes = st.lists(st.tuples(st.sampled_from(["write", "link", "pipe"]), paths), max_size=2)


class Crash(BaseException):
    pass


@contextlib.contextmanager
def crash_after(steps):
    """Let no change reach the disk after `steps` calls, not even one that cleans up."""

    def counted(name):
        real = getattr(os, name)

        def call(*args, **more):
            nonlocal steps
            if (steps := steps - 1) < 0:
                raise Crash
            return None if name == "fsync" else real(*args, **more)

        return call

    calls = {name: counted(name) for name in CALLS.split()}
    with mock.patch.multiple(os, **calls), contextlib.suppress(Crash):
        yield


def deploy(volume, files, subpath="", mounted=()):
    return sync(volume, subpath, [ProjectFile(*one) for one in files.items()], ME, mounted)


def contents(volume):
    found = (Path(top, name) for top, dirs, files in os.walk(volume) for name in dirs + files)
    return {
        str(path.relative_to(volume)): (
            "link" if path.is_symlink() else "pipe" if path.is_fifo() else path.read_bytes()
        )
        for path in found
        if path.is_symlink() or not path.is_dir()
    }


@settings(deadline=None)
@given(st.lists(st.tuples(projects, st.integers(0, 40), projects, writes), max_size=4))
def test_a_volume_has_the_last_project_and_all_that_the_application_wrote(rounds):
    with tempfile.TemporaryDirectory() as top, tempfile.TemporaryDirectory() as outside:
        volume, own = Path(top), {}
        for broken_off, steps, project, written in rounds:
            with crash_after(steps):
                deploy(volume, broken_off)
            with crash_after(10_000):
                deploy(volume, project)
            free = {
                path: data
                for path, data in project.items()
                if not any(path.startswith(f"{o}/") or o.startswith(f"{path}/") for o in own)
            }
            assert contents(volume) == free | own
            assert not os.listdir(outside)
            for how, path in written:
                at = volume / path
                if at.is_dir() or not at.parent.is_dir() or any(map(path.startswith, own)):
                    continue
                if how == "write":
                    at.write_bytes(b"own")
                else:
                    at.unlink(missing_ok=True)
                    at.symlink_to(outside) if how == "link" else os.mkfifo(at)
                own[path] = b"own" if how == "write" else how


def test_a_restart_does_not_bring_back_a_deleted_file(tmp_path):
    deploy(tmp_path, {"install.php": b"1"})
    (tmp_path / "install.php").unlink()
    deploy(tmp_path, {"install.php": b"1"})
    assert contents(tmp_path) == {}


def test_a_conflict_is_reported_until_the_file_is_deleted(tmp_path):
    deploy(tmp_path, {"a": b"1"})
    (tmp_path / "a").write_bytes(b"own")
    assert deploy(tmp_path, {"a": b"1", "b": b""}) == []
    assert deploy(tmp_path, {"a": b"2"}) == deploy(tmp_path, {"a": b"2"}) == ["a"]
    (tmp_path / "a").unlink()
    assert (deploy(tmp_path, {"a": b"2"}), contents(tmp_path)) == ([], {"a": b"2"})


def test_a_copy_with_all_attributes_belongs_to_the_application(tmp_path):
    deploy(tmp_path, {"sample": b"1"})
    shutil.copy2(tmp_path / "sample", tmp_path / "settings")
    deploy(tmp_path, {})
    assert contents(tmp_path) == {"settings": b"1"}


def test_files_follow_edits_after_a_restore_without_attributes(tmp_path):
    deploy(tmp_path, {"a": b"1"})
    for path in (tmp_path, tmp_path / "a"):
        os.removexattr(path, STAMP)
    assert deploy(tmp_path, {"a": b"1"}) == deploy(tmp_path, {"a": b"2"}) == []
    assert contents(tmp_path) == {"a": b"2"}


@pytest.mark.parametrize(("subpath", "name"), [("conf", "a"), ("conf/a", "")])
def test_an_outer_mount_gets_its_version_back_from_an_inner_one(tmp_path, subpath, name):
    deploy(tmp_path, {"conf/a": b"1"})
    deploy(tmp_path, {name: b"2"}, subpath)
    assert contents(tmp_path) == {"conf/a": b"2"}
    deploy(tmp_path, {"conf/a": b"1"})
    assert contents(tmp_path) == {"conf/a": b"1"}


def test_a_directory_that_a_container_mounts_stays(tmp_path):
    deploy(tmp_path, {"used/a": b"1", "unused/a": b"1"})
    deploy(tmp_path, {}, mounted={"used"})
    assert os.listdir(tmp_path) == ["used"]


def test_a_subpath_leads_through_no_link(tmp_path):
    (volume := tmp_path / "volume").mkdir()
    (volume / "up").symlink_to("..")
    assert deploy(volume, {"a": b"1"}, "up/conf") == ["up/conf"]
    assert os.listdir(tmp_path) == ["volume"]


def test_a_new_directory_is_empty_and_open_until_the_application_closes_it(tmp_path):
    deploy(tmp_path, {}, "db")
    assert ((tmp_path / "db").stat().st_mode & 0o777, contents(tmp_path)) == (0o777, {})
    (tmp_path / "db").chmod(0o700)
    deploy(tmp_path, {}, "db")
    assert (tmp_path / "db").stat().st_mode & 0o777 == 0o700
