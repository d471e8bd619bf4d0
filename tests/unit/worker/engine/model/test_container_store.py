"""Checks that damage to a container's files never deletes the container, or the files in it."""

import datetime as dt
import errno
import json
import os
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.disk import state_files
from common.model.container import ContainerConfig, HostConfig, RestartPolicy
from worker.engine.model import container_store, record_recovery
from worker.engine.model.container import (
    ContainerRecord,
    ContainerState,
    MountPoint,
    RecordCorruption,
    uses_volume,
)
from worker.engine.model.container_store import COPY, RECORD, STATE, ContainerStore
from worker.network.model import Sandbox, SandboxSpec
from worker.network.sandbox.sandbox import SandboxRecord

ID = "ab" * 32
TASK = "0123456789abcdefghijklmno"
IMAGE = f"sha256:{'1' * 64}"
CONTAINER = ContainerRecord(
    id=ID,
    name="web",
    created_at=dt.datetime(2026, 1, 2, tzinfo=dt.UTC),
    image_id=IMAGE,
    config=ContainerConfig(
        image="web:1", labels={"com.docker.swarm.task.id": TASK, "owner": "x", "name": "y"}
    ),
    host_config=HostConfig(restart_policy=RestartPolicy(name="always"), auto_remove=True),
    path="sh",
    args=("-c", "sleep 1"),
    mounts=(
        MountPoint(type="volume", destination="/data", source="/s/volumes/data/_data", name="data"),
    ),
    owner=TASK,
)
ENDED = ContainerState(status="exited", exit_code=3, manually_stopped=True)


@pytest.fixture
def store(tmp_path):
    store = ContainerStore(tmp_path / "containers")
    store.create(CONTAINER)
    store.save_state(ID, ENDED)
    (store.directory(ID) / "upper/answer").write_text("42")
    return store


def damage(path, how):
    data = path.read_bytes()
    if how == "missing":
        path.unlink()
        return
    changed = {
        "cut": data[: len(data) // 2],
        "empty": b"",
        "flipped": data.replace(b'"path"', b'"pat\x18"'),
        "another's": data.replace(ID.encode(), b"cd" * 32),
    }
    assert changed[how] != data
    path.write_bytes(changed[how])


def load_container(store):
    """Load the only container, and check that its root file system still has its files."""
    [(record, state)] = store.load_all()
    assert (store.directory(ID) / "upper/answer").read_text() == "42"
    assert record.id == ID
    return record, state


DAMAGES = ("cut", "empty", "flipped", "missing", "another's")


@pytest.mark.parametrize("how", DAMAGES)
def test_a_damaged_record_is_restored_from_its_copy(store, how):
    damage(store.directory(ID) / RECORD, how)
    assert load_container(store) == (CONTAINER, ENDED)
    assert load_container(store) == (CONTAINER, ENDED)


@pytest.mark.parametrize("how", DAMAGES)
def test_a_container_without_a_readable_record_is_kept(store, how, caplog):
    directory = store.directory(ID)
    for name in (RECORD, COPY):
        damage(directory / name, how)
    record, state = load_container(store)
    assert state == ENDED
    assert record.damage
    assert "then remove it" in record.damage.error
    assert (record.host_config.auto_remove, record.host_config.restart_policy.name) == (False, "")
    assert str(directory / RECORD) in caplog.text
    assert uses_volume(record, "data")
    kept = {path.name for path in directory.glob("*.damaged")}
    assert kept == (
        set() if how in ("empty", "missing") else {f"{RECORD}.damaged", f"{COPY}.damaged"}
    )
    assert load_container(store)[0] == record  # the result is the same at the next start
    if how not in ("empty", "missing"):
        assert (record.name, record.owner, record.image_id) == ("web", TASK, IMAGE)


def test_a_record_repaired_by_hand_is_used_again(store):
    directory = store.directory(ID)
    for name in (RECORD, COPY):
        damage(directory / name, "flipped")
    load_container(store)
    data = (directory / f"{RECORD}.damaged").read_bytes()
    (directory / RECORD).write_bytes(data.replace(b'"pat\x18"', b'"path"'))
    assert load_container(store) == (CONTAINER, ENDED)


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_a_record_is_not_overwritten_after_a_read_error(store, number, monkeypatch):
    directory, read = store.directory(ID), Path.read_bytes

    def fail(path):
        if path.name in names:
            raise OSError(number, os.strerror(number), str(path))
        return read(path)

    before = {path: read(path) for path in directory.iterdir() if path.is_file()}
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", fail)
        names = {RECORD}
        assert load_container(store) == (CONTAINER, ENDED)
        names = {RECORD, COPY}
        record, _ = load_container(store)
        assert os.strerror(number) in record.damage.error
        store.save_record(record)
    assert before == {path: read(path) for path in directory.iterdir() if path.is_file()}
    assert load_container(store) == (CONTAINER, ENDED)


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_a_container_whose_directory_cannot_be_read_is_kept(store, number, monkeypatch):
    def failing(work):
        def call(path, *more):
            if Path(path).is_relative_to(store.directory(ID)):
                raise OSError(number, os.strerror(number), str(path))
            return work(path, *more)

        return call

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", failing(Path.read_bytes))
        patch.setattr(os, "listdir", failing(os.listdir))
        record, _ = load_container(store)
    assert os.strerror(number) in record.damage.error
    assert load_container(store) == (CONTAINER, ENDED)


def test_a_damaged_record_that_cannot_be_renamed_is_not_overwritten(store, monkeypatch):
    directory = store.directory(ID)
    for name in (RECORD, COPY):
        damage(directory / name, "flipped")
    before = {path: path.read_bytes() for path in directory.iterdir() if path.is_file()}

    def fail(path, target):
        raise OSError(errno.EROFS, "Read-only file system")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", fail)
        record, _ = load_container(store)
    store.save_record(record)
    assert (record.name, bool(record.damage)) == ("web", True)
    assert before == {path: path.read_bytes() for path in directory.iterdir() if path.is_file()}


def test_loading_fails_if_no_file_descriptor_is_free(store, monkeypatch):
    def fail(path):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", fail)
        with pytest.raises(OSError, match="Too many open files"):
            store.load_all()
    assert load_container(store) == (CONTAINER, ENDED)


def test_a_lost_record_is_rebuilt_from_the_oci_config_and_the_sandbox(store):
    directory = store.directory(ID)
    for name in (RECORD, COPY):
        damage(directory / name, "empty")
    mounts = [{"source": "/s/volumes/more/_data", "destination": "/more"}]
    config = {"mounts": mounts, "linux": {"cgroupsPath": f"own/{ID}"}, "hostname": "db"}
    (directory / container_store.CONFIG).write_bytes(msgspec.json.encode(config))
    sandboxes = store.root.parent / "network/sandboxes"
    sandboxes.mkdir(parents=True)
    spec = SandboxSpec(id=ID, hostname="db", name=f"db.1.{TASK}")
    sandbox = SandboxRecord(spec=spec, sandbox=Sandbox(id=ID, netns=""))
    (sandboxes / f"{ID}.json").write_bytes(state_files.encode(sandbox))
    record, _ = load_container(store)
    assert (record.name, record.owner, record.config.hostname) == (f"db.1.{TASK}", TASK, "db")
    assert record.host_config.cgroup_parent == "own"
    assert uses_volume(record, "more")
    assert not uses_volume(record, "other")


@pytest.mark.parametrize("how", ["cut", "empty", "flipped"])
def test_a_container_with_a_damaged_state_file_is_kept(store, how):
    path = store.directory(ID) / STATE
    if how == "flipped":
        path.write_bytes(path.read_bytes().replace(b'"pid"', b'"pie"'))
    else:
        damage(path, how)
    record, state = load_container(store)
    assert record == CONTAINER
    # A container that counts as running is compared with the shim's list.
    assert state.status == ("running" if how == "empty" else "exited")
    if how == "flipped":
        assert (state.exit_code, state.manually_stopped) == (3, True)


def test_only_unfinished_and_half_removed_containers_are_deleted(tmp_path):
    store = ContainerStore(tmp_path / "containers")
    store.create(CONTAINER)
    for name in (RECORD, COPY):
        (store.directory(ID) / name).write_bytes(b"")  # a power failure can leave empty files
    (store.root / ("c" * 64)).mkdir()
    (store.root / f".{'d' * 64}.removing" / "upper").mkdir(parents=True)
    kept = [store.root / "lost+found", store.root / f"{ID}.backup"]
    for directory in kept:
        directory.mkdir()
    assert store.load_all() == []
    assert sorted(store.root.iterdir()) == sorted(kept)


def test_records_of_releases_without_checksums_are_read(store):
    directory = store.directory(ID)
    read = json.loads((directory / RECORD).read_bytes())
    assert read.pop("crc32")
    (directory / RECORD).write_text(json.dumps(read))
    (directory / COPY).unlink()
    (directory / STATE).write_bytes(msgspec.json.encode(ENDED))
    assert load_container(store) == (CONTAINER, ENDED)


@settings(max_examples=300, deadline=None, derandomize=True)
@given(st.integers(0, len(state_files.encode(CONTAINER)) - 1), st.integers(1, 255), st.booleans())
def test_a_damaged_record_still_protects_its_volumes(place, bits, is_cut):
    data = bytearray(state_files.encode(CONTAINER))
    data[place] ^= bits
    text = bytes(data[:place] if is_cut else data).decode(errors="replace")
    found = record_recovery.SalvagedFiles(
        (text,), config="", sandbox="", created_at=CONTAINER.created_at
    )
    record = record_recovery.salvage_record(ID, found, RecordCorruption(error="damaged"))
    assert uses_volume(record, "data")
    assert record.owner in ("", TASK)
    assert record_recovery.salvage_state(text).status == "running"


@pytest.mark.parametrize("left", ["all", "none", "an empty file"])
def test_monitoring_finds_container_files_where_docker_has_them(store, left):
    """Containers of earlier releases do not have all of the files `diff` and `mount-id`."""
    directory = store.directory(ID)
    if left != "all":
        (directory / "mount-id").unlink()
    if left == "none":
        (directory / "diff").unlink()
    if left == "an empty file":  # a power failure can leave empty files
        (directory / "mount-id").touch()
    for _ in range(2):
        load_container(store)
    root = store.root.parent
    name = (root / f"image/overlay2/layerdb/mounts/{ID}/mount-id").read_text()
    assert (root / "overlay2" / name / "diff/answer").read_text() == "42"
    store.remove(ID)
    assert list((root / "image/overlay2/layerdb/mounts").iterdir()) == []


def test_all_users_can_read_etc_even_if_the_image_has_none(tmp_path):
    store, before = ContainerStore(tmp_path), os.umask(0o027)
    try:
        store.create(CONTAINER)
    finally:
        os.umask(before)
    assert (store.directory(ID) / "upper/etc").stat().st_mode & 0o777 == 0o755
