"""Tests that an image's files in a volume follow the image, and that written files stay."""

import contextlib
import errno
import itertools
import mmap
import os
import shutil
import time
from unittest import mock

import pytest

from tests.unit.worker.volumes.image_volumes import make_volume, skip_syncs
from worker.volumes.image_files import file_stamps, image_tree
from worker.volumes.image_files.image_file_sync import ImageFiles, populate
from worker.volumes.image_files.image_tree import ImagePath
from worker.volumes.image_files.split_volume import Leftover, SplitVolume
from worker.volumes.project_files import project_file_record

ONE = {"same": "s", "app.yml": "1", "old/a": "a", "kind": "file", "link": "->same"}
TWO = {"same": "s", "app.yml": "2", "new/b": "b", "kind/c": "c", "link": "->app.yml"}


@pytest.fixture(autouse=True)
def no_waits_for_the_disk(monkeypatch):
    skip_syncs(monkeypatch)


def write(top, files):
    top.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        path = top / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if text is None:
            path.unlink()
        elif text.startswith("->"):
            path.symlink_to(text[2:])
        else:
            path.write_text(text)


def read(top):
    return {
        str(path.relative_to(top)): f"->{path.readlink()}"
        if path.is_symlink()
        else path.read_text()
        for path in top.rglob("*")
        if path.is_symlink() or path.is_file()
    }


def modes(top):
    return {path.relative_to(top): path.lstat().st_mode for path in top.rglob("*")}


def make_image(directory, files):
    write(directory / "www", files)
    return ImagePath(directory.name, (directory,), "/www")


def is_written(data):
    return ImageFiles(data).is_written((), set())


@pytest.fixture
def one(tmp_path):
    return make_image(tmp_path / "one", ONE)


@pytest.fixture
def two(tmp_path):
    image = make_image(tmp_path / "two", TWO)
    (tmp_path / "two/www/same").chmod(0o700)
    return image


@pytest.fixture
def data(tmp_path, one):
    return make_volume(tmp_path / "volume", one)


@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize(
    "written",
    [
        {},
        {"upload": "u"},
        {"app.yml": "x"},
        {"app.yml": None},
        {"old/a": "edited"},
        {"old/upload": "u"},
        {"new/b": "b"},
        {"app.yml": "1", "app.yml-wal": "rows"},
    ],
    ids=str,
)
def test_only_what_is_written_outlives_releases(tmp_path, one, two, written, has_record):
    data = make_volume(tmp_path / "volume", one, has_record=has_record)
    write(data, written)
    if not has_record:
        ImageFiles(data).find_origin([two], [one])
    for image, files in ((two, TWO), (one, ONE), (two, TWO)):
        ImageFiles(data).follow(image)
        held = {"old/a": "a"} if written.get("app.yml") else {}  # the edited file may need it
        assert read(data) == {path: text for path, text in (held | files | written).items() if text}
        assert is_written(data) == bool(written)


def test_a_file_of_unknown_origin_stays(tmp_path, one, two):
    data = make_volume(tmp_path / "volume", one, has_record=False)
    ImageFiles(data).find_origin([two], [])
    ImageFiles(data).follow(two)
    assert ONE.items() <= read(data).items()
    assert is_written(data)
    assert ImageFiles(data).hides_files_of(two)


class Crash(BaseException):
    pass


def crash_after(steps):
    left = iter(range(steps))

    def dying(function):
        def call(*arguments, **keys):
            if next(left, None) is None:
                raise Crash
            return function(*arguments, **keys)

        return call

    names = ("mkdir", "rmdir", "link", "unlink", "rename", "replace", "fchmod", "fsync")
    return mock.patch.multiple(os, **{name: dying(getattr(os, name)) for name in names})


@pytest.mark.parametrize("goes_back", [True, False])
def test_a_merge_is_completed_or_undone_after_a_crash_at_any_step(tmp_path, one, two, goes_back):
    image = one if goes_back else two
    wanted = image.layers[0] / "www"
    for steps in itertools.count():
        data = make_volume(tmp_path / str(steps), one)
        with contextlib.suppress(Crash), crash_after(steps):
            ImageFiles(data).follow(two)
            break
        ImageFiles(data).follow(image)
        assert (read(data), modes(data)) == (read(wanted), modes(wanted)), steps
        assert not is_written(data)
    assert steps > 20


def test_the_old_task_keeps_its_directory_after_a_crash_in_a_split(data, two):
    mounted = data.stat()
    for steps in itertools.count():
        with contextlib.suppress(Crash), crash_after(steps):
            SplitVolume(data).split(two, ["old"])
            break
        assert SplitVolume(data).join({"old"}, ()) is Leftover.NOTHING
        assert os.path.samestat(data.stat(), mounted)
        assert (read(data), is_written(data)) == (ONE, False), steps
    assert SplitVolume(data).join({"old", "new"}, ()) is Leftover.NOTHING
    assert (read(data), read(SplitVolume(data).other)) == (TWO, ONE)


@pytest.mark.parametrize(("survivor", "files"), [("old", ONE), ("new", TWO)])
def test_the_writes_of_both_tasks_are_joined_also_after_a_crash(
    tmp_path, one, two, survivor, files
):
    by_old = {"old/upload": "u", "app.yml": "x", "same": None}
    by_new = {"uploads/1": "v"}
    wanted = {path: text for path, text in (files | by_old | by_new).items() if text}
    for steps in itertools.count():
        data = make_volume(tmp_path / str(steps), one)
        volume = SplitVolume(data)
        volume.split(two, ["old"])
        write(volume.other, by_old)
        write(data, by_new)
        assert volume.is_written(ImageFiles(data), ())
        with contextlib.suppress(Crash), crash_after(steps):
            volume.join({survivor}, ())
            break
        assert volume.join({survivor}, ()) is Leftover.NOTHING
        assert read(data) == wanted, steps
        assert (data / "old").stat().st_mode == (data / "uploads").stat().st_mode
    assert (read(data), volume.other.exists()) == (wanted, False)


@pytest.mark.parametrize(
    ("have_served", "serving", "old", "is_untried"),
    [
        (True, "b", "a", False),
        (False, "a", "a", True),
        (False, "ab", "a", False),
        (False, "b", "b", True),
        (False, "bb", "b", True),
        (False, "ba", "b", False),
    ],
)
def test_the_task_that_serves_first_is_the_old_one(
    data, two, have_served, serving, old, is_untried
):
    volume = SplitVolume(data)
    volume.split(two, ["a"], is_untried=True, have_served=have_served)
    for container in serving:
        volume.note_serving(container, {"a", "b"})
    assert (volume.owners(), volume.is_untried()) == ({old}, is_untried)
    assert read(volume.other) == {"a": ONE, "b": TWO}[old]


@pytest.mark.parametrize("running", [{"a", "b"}, {"a"}, {"b"}])
def test_a_crash_in_a_change_of_roles_takes_no_task_its_directory(tmp_path, one, two, running):
    for steps in itertools.count():
        data = make_volume(tmp_path / str(steps), one)
        volume = SplitVolume(data)
        volume.split(two, ["a"], is_untried=True, have_served=False)
        mounted = {"a": volume.other.stat().st_ino, "b": data.stat().st_ino}
        with contextlib.suppress(Crash), crash_after(steps):
            volume.note_serving("b", {"a", "b"})
            break
        assert volume.join(running, ()) is Leftover.NOTHING
        left = {path.stat().st_ino for path in (data, volume.other) if path.exists()}
        assert left == {mounted[container] for container in running}, steps
    assert steps > 2


def test_a_database_that_both_tasks_have_begun_is_set_aside_with_its_journal(tmp_path, data, two):
    volume = SplitVolume(data)
    volume.split(two, ["old"])
    by_old = {"db": "old", "db-wal": "rows", "upload": "u"}
    write(volume.other, by_old)
    write(data, {"db": "new"})
    assert volume.join({"new"}, ()) is Leftover.DATA
    volume.give_away(tmp_path / "aside")
    assert read(data) == TWO | {"db": "new", "upload": "u"}
    assert read(tmp_path / "aside") == ONE | by_old


def test_the_last_write_of_the_old_task_wins_also_after_a_crash(tmp_path, one, two):
    for steps in itertools.count():
        data = make_volume(tmp_path / str(steps), one)
        volume = SplitVolume(data)
        volume.split(two, ["old"])
        write(volume.other, {"state": "order"})
        write(data, {"state": "empty"})
        assert volume.join({"new"}, (), may_restart=True) is Leftover.AWAITS_RESTART
        assert read(data)["state"] == "empty"
        has_crashed = True
        with contextlib.suppress(Crash), crash_after(steps):
            volume.join(set(), ())
            has_crashed = False
        assert volume.join(set(), ()) is Leftover.DATA
        volume.give_away(data.with_name("aside"))
        ImageFiles(data).follow(two)
        assert read(data) == TWO | {"state": "order"}, steps
        assert read(data.with_name("aside")) == TWO | {"state": "empty"}
        if not has_crashed:
            break
    assert steps > 3


def test_a_pid_file_is_no_write_and_is_deleted_unless_it_is_the_images(tmp_path):
    shipped = {"example.pid": "1", "tmp/server.pid": "2"}
    image = make_image(tmp_path / "image", shipped)
    data = make_volume(tmp_path / "volume", image)
    write(data, {"app.pid": "7", "tmp/server.pid": "8"})
    (data / "tmp/server.pid").chmod(0o666)
    assert (is_written(data), ImageFiles(data).edited_texts()) == (False, [])
    ImageFiles(data).reset_pid_files(image)
    assert (read(data), is_written(data)) == (shipped, False)
    assert (data / "tmp/server.pid").stat().st_mode & 0o777 == 0o666

    data_files = {"plant.pid": "diagram" * 100, "app.log": "1", "run/pid": "1"}
    write(data, data_files | {"run/pids/worker.pid": "9"})
    ImageFiles(data).reset_pid_files(image)
    assert read(data) == data_files | shipped


def test_a_mode_that_a_task_has_set_stays(data, two):
    (data / "app.yml").chmod(0o600)
    ImageFiles(data).follow(two)
    assert (read(data), (data / "app.yml").stat().st_mode & 0o777) == (TWO, 0o600)


def test_a_link_of_a_task_is_not_followed(tmp_path, data, two):
    write(tmp_path / "outside", {})
    write(data, {"new": f"->{tmp_path}/outside"})
    ImageFiles(data).follow(two)
    assert read(tmp_path / "outside") == {}


def test_a_restored_volume_gets_the_present_files(tmp_path, data, one, two):
    ImageFiles(data).follow(two)
    restored = make_volume(tmp_path / "restored", one, has_record=False)
    name = project_file_record.FILE_NAME
    project_file_record.note_restore(data.with_name(name), restored.with_name(name))
    ImageFiles(restored).follow(two)
    assert read(restored) == TWO


def test_written_files_are_not_read_and_the_others_only_once(data, two):
    checked = set()
    assert not ImageFiles(data).is_written((), checked)
    with mock.patch.object(image_tree, "file_digest", side_effect=AssertionError):
        assert not ImageFiles(data).is_written((), checked)
        write(data, {"app.yml": "a large database"})
        assert ImageFiles(data).is_written((), checked)


def counted(owner, name):
    return mock.patch.object(owner, name, side_effect=getattr(owner, name))


def with_old_times(image):
    for path in image.layers[0].rglob("*"):
        os.utime(path, (1, 1), follow_symlinks=False)
    return image


def test_a_release_reads_each_file_once_and_its_checks_read_no_entries(tmp_path, one, two):
    data = make_volume(tmp_path / "volume", with_old_times(one))
    volume = SplitVolume(data, {})
    assert not volume.is_written(ImageFiles(data), ())
    with counted(image_tree, "file_digest") as digest:
        volume.split(with_old_times(two), ["old"])
        with mock.patch.object(project_file_record, "read", side_effect=AssertionError):
            assert not volume.is_written(ImageFiles(data), ())
            assert volume.join({"new"}, (), may_restart=True) is Leftover.NOTHING
            assert not volume.is_written(ImageFiles(data), ())
    assert digest.call_count == len(TWO) - 1  # one is a link
    assert not volume.other.exists()


@pytest.mark.parametrize(
    "change",
    [
        lambda top: write(top, {"new/upload": ""}),
        lambda top: write(top, {"app.yml": None}),
        lambda top: (write(top, {"app.yml": "x"}), os.utime(top / "app.yml", (1, 1))),
        lambda top: (top / "app.yml").rename(top / "other"),
        lambda top: shutil.rmtree(top / "new"),
    ],
    ids=["added", "deleted", "same size and time", "renamed", "directory deleted"],
)
def test_a_change_of_a_new_copy_is_found(data, two, change):
    volume = SplitVolume(data, {})
    volume.split(with_old_times(two), ["old"])
    time.sleep(0.02)  # the times of files are coarse
    change(data)
    assert volume.is_written(ImageFiles(data), ())


def test_a_mapped_file_is_read_again_before_its_directory_is_deleted(data, two):
    volume = SplitVolume(data, {})
    volume.split(two, ["old"])
    with (volume.other / "app.yml").open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = b"1"
        assert not volume.is_written(ImageFiles(data), ())
        memory[:] = b"x"  # this changes no time
    assert volume.join({"new"}, (), may_restart=True) is Leftover.AWAITS_RESTART


def test_a_look_at_a_written_volume_does_not_grow_with_its_uploads(data):
    checked = set()
    assert not ImageFiles(data).is_written((), checked)
    write(data, {f"old/upload-{number}": "" for number in range(200)})
    with counted(file_stamps, "stamp") as stamp:
        assert ImageFiles(data).is_written((), checked)
    assert stamp.call_count < 20


def test_the_search_for_pid_files_looks_at_no_file_of_the_image(tmp_path):
    image = make_image(tmp_path / "image", {f"a/{n % 2}/{n}": "" for n in range(100)})
    files = ImageFiles(make_volume(tmp_path / "volume", image))
    with counted(os, "open") as opened, counted(os, "lstat") as looked:
        files.reset_pid_files(image)
    assert (opened.call_count, looked.call_count) == (1 + 2 + 3 + 3, 0)  # each from the top


def test_a_copy_is_recorded_as_the_image_has_it(tmp_path, one):
    os.link(one.layers[0] / "www/same", one.layers[0] / "www/old/twin")
    data = make_volume(tmp_path / "volume", one)
    entries = ImageFiles(data).record.entries
    with image_tree.open_tree(one) as tree:
        assert {path: entry.settled for path, entry in entries.items()} == tree.versions()
    assert (data / "same").samefile(data / "old/twin")


@pytest.mark.parametrize("is_recorded", [True, False])
def test_mount_points_are_no_writes_and_go_with_their_mounts(tmp_path, one, is_recorded):
    targets = ["conf.d/a.xml", "same"]
    data = make_volume(tmp_path / "volume", one, has_record=False)
    ImageFiles(data).find_origin([one], [])
    ImageFiles(data).note_following(True)
    if is_recorded:
        ImageFiles(data).note_mount_points(targets)
    write(data, {"conf.d/a.xml": ""})
    assert not ImageFiles(data).is_written(targets, set())
    ImageFiles(data).drop_mount_points(targets, mounted=targets)
    assert "conf.d/a.xml" in read(data)
    ImageFiles(data).drop_mount_points(targets, mounted=())
    assert read(data) == ONE
    assert not is_written(data)


def test_an_empty_file_of_a_task_outlives_a_mount_on_it(data):
    write(data, {"installed": ""})
    ImageFiles(data).note_mount_points(["installed"])
    ImageFiles(data).drop_mount_points(["installed"], mounted=())
    assert "installed" in read(data)


@pytest.mark.parametrize("has_cache", [True, False])
def test_a_replaced_file_is_not_older_than_what_a_task_has_compiled(data, two, has_cache):
    os.utime(two.layers[0] / "www/app.yml", (1, 1))
    write(data, {"cache/app": "1"} if has_cache else {})
    ImageFiles(data).follow(two)
    changed = (data / "app.yml").stat().st_mtime
    assert changed >= (data / "cache/app").stat().st_mtime if has_cache else changed == 1


def test_many_files_are_not_synced_one_by_one(tmp_path, data):
    files = {f"{number}/file": str(number) for number in range(110)}
    image = make_image(tmp_path / "large", files)
    with mock.patch.object(os, "fsync") as fsync:
        ImageFiles(data).follow(image)
    assert (read(data), modes(data)) == (files, modes(tmp_path / "large/www"))
    assert fsync.call_count < 10


def test_a_disk_without_room_for_the_new_files_leaves_the_old_ones(data, two):
    full = OSError(errno.ENOSPC, "No space left on device")
    with (
        mock.patch.object(shutil, "copyfileobj", side_effect=full),
        pytest.raises(OSError, match="No space"),
    ):
        ImageFiles(data).follow(two)
    assert read(data) == ONE
    assert {path.name for path in data.parent.iterdir()} == {"_data", project_file_record.FILE_NAME}


def test_a_volume_on_another_disk_follows_its_image(data, two):
    def rename(source, target, *, real=os.rename, **directories):
        if directories.keys() == {"dst_dir_fd"}:
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        real(source, target, **directories)

    with mock.patch.object(os, "rename", rename):
        ImageFiles(data).follow(two)
    assert (read(data), modes(data)) == (TWO, modes(two.layers[0] / "www"))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
@pytest.mark.parametrize(("is_in_use", "owner"), [(True, 999), (False, 0)])
def test_a_running_server_stays_the_owner_of_its_empty_volume(tmp_path, is_in_use, owner):
    image = make_image(tmp_path / "image", {})
    data = make_volume(tmp_path / "volume", image)
    os.chown(data, 999, 999)
    populate(data, image, is_in_use=is_in_use)
    assert data.stat().st_uid == owner


@pytest.mark.parametrize("shipped", [{}, {"__pycache__/a.pyc": "image"}], ids=str)
def test_bytecode_is_no_write_and_outlives_no_image(tmp_path, shipped):
    first = make_image(tmp_path / "first", {"a.py": "1", "old/b.py": "1"} | shipped)
    second = make_image(tmp_path / "second", {"a.py": "2"} | shipped)
    data = make_volume(tmp_path / "volume", first)
    write(data, {"__pycache__/a.pyc": "1", "old/__pycache__/b.pyc.1403": "1"})
    assert not is_written(data)
    ImageFiles(data).follow(second)
    assert read(data) == {"a.py": "2"} | shipped
    assert not (data / "old").exists()
    write(data, {"__pycache__/notes": "n"})
    assert is_written(data)
