"""Deploys projects into a directory, with crashes, while an application writes to it."""

import contextlib
import errno
import os
import random
import shutil
from pathlib import Path
from unittest import mock

import pytest

from common.model.project_mounts import ConflictChoice, ProjectFile
from worker.volumes.project_files import project_file_record
from worker.volumes.project_files.project_file_access import MARK
from worker.volumes.project_files.project_file_sync import sync

ME = os.geteuid(), os.getegid()
CALLS = "setxattr removexattr fsync link symlink rename replace unlink mkdir rmdir fchmod fchown"


class Crash(BaseException):
    pass


@contextlib.contextmanager
def crash_after(steps):
    """Let no change reach the disk after `steps` calls, not even one that cleans up."""

    def counted(name):
        real = getattr(os, name)

        def call(*args, **more):
            nonlocal steps
            steps -= 1
            if steps < 0:
                raise Crash
            return None if name == "fsync" else real(*args, **more)

        return call

    calls = {name: counted(name) for name in CALLS.split()}
    with mock.patch.multiple(os, **calls), contextlib.suppress(Crash):
        yield


class Volume:
    def __init__(self, directory):
        self.data = directory / "_data"
        self.data.mkdir(parents=True)
        self.data.chmod(0o755)
        self.record = directory / project_file_record.FILE_NAME

    def deploy(self, files, subpath="", mounted=(), **more):
        """`files` is a list of entries, or has data by path; a text is the target of a link."""
        if isinstance(files, dict):
            files = [
                ProjectFile(path, b"", link=data)
                if isinstance(data, str)
                else ProjectFile(path, data)
                for path, data in files.items()
            ]
        return sync(self.data, subpath, files, ME, mounted, record=self.record, **more)

    def contents(self):
        contents = {}
        for top, directories, files in os.walk(self.data):
            for path in (Path(top, name) for name in directories + files):
                name = str(path.relative_to(self.data))
                if path.is_symlink():
                    contents[name] = os.readlink(path)
                elif not path.is_dir():
                    contents[name] = path.read_bytes()
        return contents

    def rewrite(self, path, data):
        """Write a new inode, which has no mark."""
        (self.data / path).unlink(missing_ok=True)
        (self.data / path).write_bytes(data)

    def mode(self, path):
        return (self.data / path).stat().st_mode & 0o7777

    def backup(self, directory):
        copy = Volume(directory)
        shutil.copytree(self.data, copy.data, symlinks=True, dirs_exist_ok=True)
        return copy


@pytest.fixture
def volume(tmp_path):
    return Volume(tmp_path / "volume")


def choose(path, side, id="1"):
    return [ConflictChoice(path, side, id)]


def random_project(rng, paths):
    values = [b"", b"1", b"2", "x", "y"]
    files = {path: rng.choice(values) for path in rng.sample(paths, rng.randint(0, 5))}
    return {p: data for p, data in files.items() if not any(o.startswith(f"{p}/") for o in files)}


@pytest.mark.parametrize("seed", range(60))
def test_files_and_directories_trade_places_despite_crashes(volume, seed):
    rng = random.Random(seed)
    paths = ["a", "b", "a/a", "a/b", "b/a", "a/a/a", "a/a/b"]
    for _ in range(5):
        with crash_after(rng.randrange(40)):
            volume.deploy(random_project(rng, paths), removed=paths)
        project = random_project(rng, paths)
        with crash_after(10_000):
            assert volume.deploy(project, removed=paths) == []
        assert volume.contents() == project


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(60))
def test_each_write_and_deletion_of_the_application_lasts_until_a_choice(volume, seed):
    rng = random.Random(seed)
    paths = ["a", "b", "d/a", "d/b", "d/e/a"]
    project = {}
    applied = {}  # the project's last version of each path that has needed no choice
    written = {}  # by the application; None: deleted
    for step in range(15):
        path = rng.choice(paths)
        if rng.random() < 0.6:
            project[path] = rng.choice([b"1", b"2", "x"])
        elif path in volume.contents() and rng.random() < 0.4:
            (volume.data / path).unlink()
            written[path] = None
        elif (volume.data / path).parent.is_dir():
            written[path] = b"application %d" % step
            volume.rewrite(path, written[path])
        conflicts = {p for p in project if p in written and project[p] != applied.get(p)}
        conflicts -= {p for p in conflicts if written[p] is None and p not in applied}
        choices = []
        if conflicts and rng.random() < 0.3:
            choices = choose(min(conflicts), rng.choice(["project", "volume"]), str(step))
            conflicts.remove(choices[0].path)
            if choices[0].side == "project":
                del written[choices[0].path]
        written = {p: data for p, data in written.items() if data or p in applied}
        with crash_after(rng.randrange(30)):
            volume.deploy(project, choices=choices)
        with crash_after(10_000):
            assert volume.deploy(project, choices=choices) == sorted(conflicts)
        applied |= {p: data for p, data in project.items() if p not in conflicts}
        expected = project | written
        assert volume.contents() == {p: data for p, data in expected.items() if data is not None}


def test_only_what_is_named_as_removed_is_deleted(volume):
    volume.deploy({"a": b"1", "d/e/b": b"1"})
    volume.deploy({})
    assert volume.contents() == {"a": b"1", "d/e/b": b"1"}
    assert volume.deploy({}, removed=["d/e/b"]) == []
    assert os.listdir(volume.data) == ["a"]


def test_equal_bytes_do_not_make_a_file_ours(volume):
    volume.rewrite("invoice", b"1")
    assert volume.deploy({"invoice": b"1"}) == []
    assert volume.deploy({"invoice": b"2"}) == ["invoice"]
    assert volume.deploy({}, removed=["invoice"]) == ["invoice"]
    assert volume.deploy({}, removed=["invoice"], choices=choose("", "volume")) == []
    assert volume.deploy({}, removed=["invoice"]) == []
    assert volume.contents() == {"invoice": b"1"}


def test_an_earlier_version_stays_the_applications_if_a_deployment_has_it_too(volume):
    volume.deploy({"ini": b"1"})
    volume.deploy({"ini": b"2"})
    volume.rewrite("ini", b"1")
    assert volume.deploy({"ini": b"1"}) == []
    assert volume.deploy({"ini": b"2"}) == ["ini"]
    assert volume.contents() == {"ini": b"1"}


@pytest.mark.parametrize("side", [None, "project", "volume"])
def test_a_choice_counts_after_the_application_has_deleted_its_file_of_a_conflict(volume, side):
    volume.rewrite("photo", b"mine")
    assert volume.deploy({"photo": b"1"}) == ["photo"]
    (volume.data / "photo").unlink()
    for choices in (choose("", side) if side else [], []):
        assert volume.deploy({"photo": b"1", "new": b"1"}, choices=choices) == []
        assert sorted(volume.contents()) == (["new"] if side == "volume" else ["new", "photo"])


def test_a_deleted_file_stays_deleted(volume):
    volume.deploy({"setup": b"1", "install/a": b"1", "ini": b"1"})
    (volume.data / "setup").unlink()
    shutil.rmtree(volume.data / "install")
    assert volume.deploy({"ini": b"2"}, removed=["setup", "install/a"]) == []
    assert volume.deploy({"setup": b"1", "install/a": b"1", "ini": b"1"}) == []
    assert os.listdir(volume.data) == ["ini"]
    assert volume.deploy({"setup": b"2", "install/a": b"1", "install/b": b"1"}) == ["setup"]
    assert volume.contents() == {"ini": b"1", "install/b": b"1"}


def test_a_choice_acts_once_and_only_on_conflicts(volume):
    volume.deploy({"a": b"1", "b": b"1"})
    volume.rewrite("a", b"mine")
    volume.rewrite("b", b"mine")
    assert volume.deploy({"a": b"2", "b": b"1"}, choices=choose("", "project")) == []
    assert volume.contents() == {"a": b"2", "b": b"mine"}
    volume.rewrite("a", b"newer")
    assert volume.deploy({"a": b"3", "b": b"1"}, choices=choose("", "project")) == ["a"]
    assert volume.contents()["a"] == b"newer"


def test_a_choice_reaches_a_single_file(volume):
    volume.deploy({"": b"1"}, "conf/a")
    volume.rewrite("conf/a", b"mine")
    assert volume.deploy({"": b"2"}, "conf/a") == ["conf/a"]
    assert volume.deploy({"": b"2"}, "conf/a", {"conf/a"}, choices=choose("", "project")) == []
    assert volume.contents() == {"conf/a": b"2"}


def test_a_file_of_the_application_gives_way_to_a_directory_only_by_choice(volume):
    volume.rewrite("d", b"mine")
    assert volume.deploy({"d/a": b"1", "d/b": b"1"}) == ["d"]
    assert volume.deploy({"d/a": b"1", "d/b": b"1"}, choices=choose("d", "volume")) == []
    assert volume.deploy({"d/a": b"2", "d/b": b"1"}) == ["d"]
    assert volume.deploy({"d/a": b"2", "d/b": b"1"}, choices=choose("d", "project", "2")) == []
    assert volume.contents() == {"d/a": b"2"}


def test_marks_prove_nothing_against_the_record(volume):
    volume.deploy({"rewritten": b"1", "older": b"1", "sample": b"1"})
    shutil.copy2(volume.data / "sample", volume.data / "saved")
    volume.deploy({"rewritten": b"1", "older": b"2"}, removed=["sample"])
    volume.rewrite("rewritten", b"1")
    volume.rewrite("older", b"1")
    (volume.data / "saved").rename(volume.data / "sample")
    assert volume.deploy({"rewritten": b"3", "older": b"3"}, removed=["sample"]) == ["older"]
    assert volume.contents() == {"rewritten": b"3", "older": b"1", "sample": b"1"}


def test_an_earlier_version_that_the_application_wrote_is_its_own(volume):
    volume.deploy({"switch": b"on"})
    volume.deploy({"switch": b"off"})
    (volume.data / "switch").write_bytes(b"on")
    assert volume.deploy({"switch": b"off"}) == []
    assert volume.deploy({"switch": b"auto"}) == ["switch"]
    assert volume.deploy({}, removed=["switch"]) == ["switch"]
    assert volume.contents() == {"switch": b"on"}


@pytest.mark.parametrize("subpath", ["", "conf"])
@pytest.mark.parametrize("has_record", [True, False])
def test_a_restored_volume_catches_up_with_the_project(volume, tmp_path, subpath, has_record):
    project = {"edited": b"1", "setup": b"1", "changed": b"1", "install/a": b"1"}
    volume.deploy(project, subpath)
    top = volume.data / subpath
    (top / "setup").unlink()
    shutil.rmtree(top / "install")
    volume.rewrite(top / "changed", b"mine")
    restored = volume.backup(tmp_path / "restored")
    project |= {"edited": b"2", "added": b"2", "new/a": b"2"}
    volume.deploy(project, subpath)
    if not has_record:
        volume.record.unlink()
    project_file_record.note_restore(volume.record, restored.record)
    assert restored.deploy(project, subpath) == []
    assert restored.contents() == volume.contents()


@pytest.mark.parametrize("has_record", [True, False])
def test_a_restore_does_not_repeat_a_choice(volume, tmp_path, has_record):
    volume.deploy({"a": b"1"})
    volume.deploy({"a": b"2"}, choices=choose("a", "project"))
    volume.rewrite("a", b"mine")
    restored = volume.backup(tmp_path / "restored")
    if not has_record:
        volume.record.unlink()
    project_file_record.note_restore(volume.record, restored.record)
    assert restored.deploy({"a": b"3"}, choices=choose("a", "project")) == ["a"]
    assert restored.deploy({"a": b"3"}, choices=choose("a", "project", "2")) == []


def test_without_a_record_a_missing_file_of_unknown_past_is_a_conflict(volume):
    volume.deploy({"setup": b"1", "ini": b"1", "unsent": b"1"})
    (volume.data / "setup").unlink()
    volume.record.write_bytes(b"garbage")
    assert volume.deploy({"setup": b"2", "ini": b"2"}) == ["setup"]
    assert volume.deploy({"setup": b"2", "ini": b"2"}) == ["setup"]
    assert volume.contents() == {"ini": b"2", "unsent": b"1"}


def test_the_record_needs_no_extended_attributes(volume):
    refuse = mock.Mock(side_effect=OSError(errno.ENOTSUP, "not supported"))
    with mock.patch.multiple(os, getxattr=refuse, setxattr=refuse, removexattr=refuse):
        volume.deploy({"a": b"1", "b": b"1"})
        assert volume.deploy({"a": b"2"}, removed=["b"]) == []
    assert volume.contents() == {"a": b"2"}
    assert MARK not in os.listxattr(volume.data / "a")


def test_a_restart_writes_no_record(volume):
    volume.deploy({"d/a": b"1", "link": "d/a"}, removed=["b"])
    with mock.patch.object(project_file_record, "write") as write:
        volume.deploy({"d/a": b"1", "link": "d/a"}, removed=["b"])
    write.assert_not_called()


@pytest.mark.parametrize(("subpath", "name"), [("conf", "a"), ("conf/a", "")])
def test_an_outer_mount_gets_its_version_back_from_an_inner_one(volume, subpath, name):
    volume.deploy({"conf/a": b"1"})
    volume.deploy({name: b"2"}, subpath)
    assert volume.contents() == {"conf/a": b"2"}
    volume.deploy({"conf/a": b"1"})
    assert volume.contents() == {"conf/a": b"1"}


def test_a_directory_that_a_container_mounts_stays(volume):
    volume.deploy({"used/a": b"1", "unused/a": b"1"})
    volume.deploy({}, mounted={"used"}, removed=["used/a", "unused/a"])
    assert os.listdir(volume.data) == ["used"]


def test_no_path_leads_through_a_link(volume, tmp_path):
    outside = tmp_path / "outside"
    outside.mkdir()
    (volume.data / "up").symlink_to(outside)
    assert volume.deploy({"a": b"1"}, "up/conf") == ["up/conf"]
    assert volume.deploy({"up/a": b"1"}) == ["up"]
    assert os.listdir(outside) == []


def test_a_pipe_is_not_opened(volume):
    os.mkfifo(volume.data / "a")
    assert volume.deploy({"a": b"1"}) == ["a"]


def test_a_new_directory_is_empty_and_open_until_the_application_closes_it(volume):
    volume.deploy({}, "db")
    assert (volume.mode("db"), volume.contents()) == (0o777, {})
    (volume.data / "db").chmod(0o700)
    volume.deploy({}, "db")
    assert volume.mode("db") == 0o700


def test_private_modes_arrive_and_are_not_widened(volume):
    volume.deploy({"old/key": b"1"})
    private = [ProjectFile(path, None, 0o700) for path in ("", "old", "new")]
    volume.deploy(
        [*private, ProjectFile("old/key", b"1", 0o400), ProjectFile("new/key", b"", 0o640)]
    )
    modes = [volume.mode(path) for path in ("", "old", "new", "old/key", "new/key")]
    assert modes == [0o700, 0o700, 0o700, 0o400, 0o640]
    volume.deploy({"old/key": b"1"})
    assert volume.mode("old") == 0o700
