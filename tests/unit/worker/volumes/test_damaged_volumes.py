"""Checks that a volume with a damaged record keeps its data, and can be used again."""

import json
import os
import random
import shutil
from itertools import product
from pathlib import Path

import msgspec
import pytest

from common.clock import SystemClock
from common.errors import Conflict
from common.ids import IdGenerator
from worker.volumes.corrupt_metadata import MetadataLossKind, VolumeRemnants, assess_damage
from worker.volumes.plugin_driver import read_mount_id
from worker.volumes.volume_service import VolumeService

pytestmark = pytest.mark.real_time
BIND = {"type": "none", "o": "bind", "device": "/srv/data"}
LABELS = {"owner": "me"}
ANONYMOUS = "ab" * 32


class Node:
    """The volumes of a node, whose daemon can restart. `users` are containers that have volumes."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / "volumes"
        self.users: list[str] = []

    async def start(self) -> VolumeService:
        """Start the daemon, and return the volumes that it finds."""
        ids = IdGenerator(random.Random(1))
        found = VolumeService(
            self.directory, SystemClock(), ids, lambda *_: None, lambda _: self.users
        )
        await found.open()
        return found

    def damage(self, name: str, *, whole: bool = True) -> None:
        """Change a byte of the record, and with `whole` also one of its copy."""
        for each in ("volume.json", "volume.json.copy")[: 1 + whole]:
            path = self.directory / name / each
            path.write_bytes(path.read_bytes().replace(b'{"name"', b'{"nome"'))

    def files(self, name: str) -> set[str]:
        """Return the files beside the volume's data."""
        return set(os.listdir(self.directory / name)) - {"_data"}


@pytest.fixture
async def node(tmp_path):
    node = Node(tmp_path)
    volumes = await node.start()
    await volumes.create("data", labels=LABELS)
    (volumes.path("data") / "table").write_text("rows")
    await volumes.create("srv", opts=BIND, labels=LABELS)
    return node


def warning(volumes, name):
    shown = {row["Name"]: row for row in volumes.list()}[name]
    return shown.get("Status", {}).get("Warning", "")


async def test_a_damaged_volume_record_is_restored_from_its_copy(node, caplog):
    before = (await node.start()).list()
    for name in ("data", "srv"):
        node.damage(name, whole=False)
    assert (await node.start()).list() == before
    assert (node.directory / "data/volume.json.damaged").exists()
    assert str(node.directory / "data/volume.json") in caplog.text


async def test_a_volume_with_a_lost_record_keeps_its_data_but_not_its_labels(node, caplog):
    node.damage("data")
    for _ in range(2):  # the result is the same after another restart
        volumes = await node.start()
        assert (volumes.path("data") / "table").read_text() == "rows"
        assert "its labels are lost" in warning(volumes, "data")
        async with volumes.keep_mounted(("data",), "c1"):
            assert (await volumes.create("data"))["Labels"] is None
    assert "volume.json.damaged" in node.files("data")
    assert str(node.directory / "data/volume.json") in caplog.text
    assert "shoal volume create --label" in caplog.text
    _, warnings = await volumes.list_with_drivers({})
    assert "volume data was damaged" in warnings[0]
    with pytest.raises(Conflict, match="data of its own"):
        await volumes.create("data", opts=BIND, renew=True)
    assert (await volumes.create("data", labels=LABELS, renew=True))["Labels"] == LABELS
    volumes = await node.start()
    assert warning(volumes, "data") == ""
    assert (volumes.path("data") / "table").read_text() == "rows"


async def test_a_volume_with_lost_options_is_refused_until_they_are_given(node):
    node.damage("srv")
    for _ in range(2):
        volumes = await node.start()
        assert "its options and driver are lost" in warning(volumes, "srv")
        with pytest.raises(Conflict, match="shoal volume create"):
            await volumes.acquire(("srv",), "c1")
        with pytest.raises(Conflict, match="shoal volume create"):
            await volumes.create("srv")  # the start of a container calls this, too
    assert (await volumes.create("srv", opts=BIND, renew=True))["Options"] == BIND
    volumes = await node.start()
    assert warning(volumes, "srv") == ""
    assert (await volumes.inspect("srv"))["Options"] == BIND


async def test_a_container_mount_with_options_restores_the_lost_options(node):
    node.damage("srv")
    volumes = await node.start()
    assert (await volumes.create("srv", opts=BIND))["Options"] == BIND


async def test_a_damaged_volume_can_be_removed_by_its_name(node):
    for name in ("data", "srv"):
        node.damage(name)
    volumes = await node.start()
    for name in ("data", "srv"):
        await volumes.remove(name)
    assert os.listdir(node.directory) == []


@pytest.mark.parametrize("mark", ["pending", "filling"])
async def test_a_damaged_volume_with_data_is_not_deleted_as_unfinished(node, mark):
    node.damage("data")
    (node.directory / "data" / mark).touch()
    for _ in range(2):
        volumes = await node.start()
        assert (volumes.path("data") / "table").read_text() == "rows"


async def test_files_written_after_an_interrupted_image_copy_are_kept(node):
    """The daemon crashed while it copied an image's files into a volume that a container uses."""
    (node.directory / "data/filling").touch()
    node.users = ["c1"]
    await node.start()
    node.users = []
    volumes = await node.start()
    assert (volumes.path("data") / "table").read_text() == "rows"


async def test_a_damaged_volume_of_a_plugin_is_not_used_as_a_plain_directory(node):
    node.damage("data")
    (node.directory / "data/mounted").write_text("id")
    assert "options and driver are lost" in warning(await node.start(), "data")


@pytest.mark.parametrize("left", [(), ("volume.json.copy",)])
async def test_a_volume_whose_creation_was_interrupted_is_deleted(node, left):
    directory = node.directory / "new"
    (directory / "_data").mkdir(parents=True)
    for name in (*left, "pending", ".volume.json.new"):
        (directory / name).touch()
    volumes = await node.start()
    assert not volumes.has("new")
    assert not directory.exists()


async def test_a_volume_does_not_come_back_after_a_crash_during_its_removal(node):
    (node.directory / "data").rename(node.directory / ".17.removing")
    assert not (await node.start()).has("data")
    assert os.listdir(node.directory) == ["srv"]


@pytest.mark.parametrize(("name", "stays"), [("data", True), (ANONYMOUS, False)])
async def test_a_volume_with_an_empty_record_is_kept_only_if_it_has_a_name(node, name, stays):
    """A power failure can leave an empty record."""
    shutil.rmtree(node.directory / "data")
    (node.directory / name / "_data").mkdir(parents=True)
    (node.directory / name / "volume.json").touch()
    assert (await node.start()).has(name) is stays


async def test_directories_that_are_not_volumes_are_neither_listed_nor_deleted(node):
    (node.directory / "lost+found").mkdir()
    (node.directory / "backup").mkdir()
    (node.directory / "backup/dump.sql").write_text("rows")
    volumes = await node.start()
    assert [row["Name"] for row in volumes.list()] == ["data", "srv"]
    assert (node.directory / "backup/dump.sql").read_text() == "rows"
    assert (node.directory / "lost+found").exists()


async def test_a_volume_whose_directory_was_renamed_has_the_new_name(node):
    (node.directory / "srv").rename(node.directory / "new")
    for _ in range(2):
        volumes = await node.start()
        assert (await volumes.inspect("new"))["Options"] == BIND
        assert not volumes.has("srv")


async def test_a_read_error_does_not_change_the_record_of_a_volume(node, monkeypatch, caplog):
    content = (node.directory / "srv/volume.json").read_bytes()
    read = Path.read_bytes

    def failing(path):
        if path.parent.name == "srv":
            raise OSError(5, "Input/output error", str(path))
        return read(path)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", failing)
        volumes = await node.start()
    assert "cannot be read" in warning(volumes, "srv")
    assert "Input/output error" in caplog.text
    with pytest.raises(Conflict, match="restart the daemon"):
        await volumes.create("srv", opts=BIND, renew=True)
    assert node.files("srv") == {"volume.json", "volume.json.copy"}
    assert (node.directory / "srv/volume.json").read_bytes() == content
    assert warning(await node.start(), "srv") == ""


async def test_the_copy_is_used_if_the_record_of_a_volume_is_unreadable(node):
    """The test replaces the file by a directory, because reading that fails in the same way."""
    (node.directory / "srv/volume.json").unlink()
    (node.directory / "srv/volume.json").mkdir()
    assert (await (await node.start()).inspect("srv"))["Options"] == BIND


async def test_release_0_1_0_and_this_release_read_each_others_records(node):
    class Released(msgspec.Struct, kw_only=True):
        name: str
        created_at: str
        labels: dict[str, str]
        options: dict[str, str]
        driver: str

    path = node.directory / "data/volume.json"
    ours = msgspec.json.decode(path.read_bytes(), type=Released)
    assert (ours.name, ours.labels) == ("data", LABELS)
    path.write_bytes(msgspec.json.encode(ours))
    path.with_name("volume.json.copy").unlink()
    assert (await (await node.start()).inspect("data"))["Labels"] == LABELS
    assert json.loads(path.read_bytes()) == msgspec.to_builtins(ours)


@pytest.mark.parametrize("content", [b"\xff" * 64, b"ab"])
def test_a_damaged_mount_id_of_a_plugin_is_renamed_and_ignored(tmp_path, content):
    (tmp_path / "mounted").write_bytes(content)
    assert read_mount_id(tmp_path / "_data") == ""
    assert (tmp_path / "mounted.damaged").read_bytes() == content


def all_traces():
    """Yield `VolumeRemnants` with each combination of values."""
    fields = VolumeRemnants.__struct_fields__
    for values in product((False, True), repeat=len(fields)):
        yield VolumeRemnants(**dict(zip(fields, values, strict=True)))


def test_only_a_volume_without_any_trace_may_be_deleted():
    for traces in all_traces():
        assert (assess_damage(traces) is None) is not any(msgspec.structs.astuple(traces))


def test_the_warning_about_an_unreadable_disk_is_not_stored():
    """`assess_damage` returns the warning to store. This one must end when the disk works again."""
    assert MetadataLossKind.UNREAD not in {assess_damage(traces) for traces in all_traces()}
