"""Loads, saves, imports and tags images, and checks what a crash leaves behind."""

import asyncio
import io
import json
import os
import stat
import tarfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import zstandard
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from common.clock import SystemClock
from common.config import DaemonConfig
from common.errors import Invalid, NotFound, Unavailable
from lab import images as lab_images
from lab.images import File
from node.api.images.images import ImageRoutes
from node.api.system.disk_usage import DiskUsageRoutes
from tests.kernel.images.archives import packed, pieces
from worker.images.image_service import ImageService
from worker.images.store.content_store import translate_disk_full

pytestmark = pytest.mark.root
Event = tuple[str, str, str, dict[str, str]]


@pytest.fixture
def events() -> list[Event]:
    return []


@pytest.fixture
async def images(tmp_path: Path, events: list[Event]) -> AsyncIterator[ImageService]:
    made = ImageService(
        DaemonConfig(state_dir=tmp_path / "state"), lambda *event: events.append(event)
    )
    await made.open()
    yield made
    await made.close()


async def saved(images: ImageService, *refs: str) -> bytes:
    return b"".join([chunk async for chunk in images.archives.save(refs)])


def archive(directory: Path, name: str = "a:1", content: bytes = b"1") -> bytes:
    layers = [lab_images.layer({"bin/x": File(content, 0o755)})]
    path = lab_images.archive(directory / "a.tar", name, layers, {"Cmd": ["/bin/x"]})
    return path.read_bytes()


def members(data: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        return {item.name: tar.extractfile(item).read() for item in tar if item.isreg()}  # type: ignore[union-attr]


async def test_a_saved_image_can_be_removed_and_loaded_again(
    images: ImageService, tmp_path: Path, events: list[Event]
) -> None:
    data = archive(tmp_path)
    assert await images.archives.load(pieces(data)) == ["a:1"]
    image = images.get("a:1")
    (lower,) = images.lower_dirs(image.id)
    assert stat.S_IMODE((lower / "bin" / "x").stat().st_mode) == 0o755
    copy = await saved(images, "a:1")
    await images.remove("a:1", force=False, in_use=lambda _: [])
    with pytest.raises(NotFound):
        images.get(image.id)
    for form in (copy, zstandard.compress(copy)):
        assert await images.archives.load(pieces(form)) == ["a:1"]
        assert msgspec.structs.replace(images.get("a:1"), tagged=image.tagged) == image
        await images.remove("a:1", force=False, in_use=lambda _: [])
    assert [event[1] for event in events[:4]] == ["load", "save", "untag", "delete"]


async def test_an_oci_layout_without_dockers_manifest_can_be_loaded(
    images: ImageService, tmp_path: Path
) -> None:
    await images.archives.load(pieces(archive(tmp_path, "team/a:2")))
    files = members(await saved(images, "team/a:2"))
    before = images.get("team/a:2")
    await images.remove("team/a:2", force=False, in_use=lambda _: [])
    del files["manifest.json"]
    assert await images.archives.load(pieces(packed(files))) == ["team/a:2"]
    assert images.get("team/a:2").id == before.id


async def test_a_layer_of_two_images_is_only_once_in_their_archive(
    images: ImageService, tmp_path: Path
) -> None:
    base = lab_images.layer({"base": File(os.urandom(100_000))})
    for number in (1, 2):
        own = lab_images.layer({"own": File(b"%d" % number)})
        path = lab_images.archive(tmp_path / "b.tar", f"b:{number}", [base, own], {})
        await images.archives.load(pieces(path.read_bytes()))
    assert len(await saved(images, "b:1", "b:2")) < 150_000
    assert images.lower_dirs("b:1")[1] == images.lower_dirs("b:2")[1]


async def test_images_with_the_same_layers_share_their_whole_size(
    images: ImageService, tmp_path: Path
) -> None:
    layer = lab_images.layer({"base": File(os.urandom(100_000))})
    for number in (1, 2):
        path = lab_images.archive(tmp_path / "b.tar", f"b:{number}", [layer], {"User": str(number)})
        await images.archives.load(pieces(path.read_bytes()))
    engine = SimpleNamespace(list=lambda all: [])
    daemon: Any = SimpleNamespace(images=images, engine=engine, clock=SystemClock())
    answers = (
        await ImageRoutes(daemon).list_images(make_mocked_request("GET", "/?shared-size=1")),
        await DiskUsageRoutes(daemon).usage(make_mocked_request("GET", "/?type=image&verbose=1")),
    )
    listed, usage = (json.loads(cast(web.Response, answer).text or "") for answer in answers)
    for row in (*listed, *usage["ImageUsage"]["Items"]):
        assert row["SharedSize"] == row["Size"] >= 100_000


async def test_a_layer_that_an_image_has_twice_is_mounted_once(
    images: ImageService, tmp_path: Path
) -> None:
    """overlayfs accepts each lower directory only once."""
    one, two = (lab_images.layer({name: File(b"x")}) for name in "ab")
    path = lab_images.archive(tmp_path / "c.tar", "c:1", [one, two, one], {})
    await images.archives.load(pieces(path.read_bytes()))
    assert [os.listdir(directory) for directory in images.lower_dirs("c:1")] == [["a"], ["b"]]
    path = lab_images.archive(tmp_path / "d.tar", "d:1", [], {})
    await images.archives.load(pieces(path.read_bytes()))
    (empty,) = images.lower_dirs("d:1")
    assert os.listdir(empty) == []


async def test_import_makes_an_image_of_a_root_file_system(
    images: ImageService, events: list[Event]
) -> None:
    root = lab_images.layer({"etc/hello": File(b"hi")})
    image_id = await images.archives.import_image(
        pieces(root), "made", "1", "by hand", ("CMD /bin/true", "ENV A=1", "LABEL kind=x")
    )
    assert events[0] == ("image", "import", image_id, {"kind": "x"})
    image = images.get("made:1")
    assert image.id == image_id
    assert image.config.cmd == ("/bin/sh", "-c", "/bin/true")
    assert json.loads(image.raw)["history"][0]["comment"] == "by hand"
    assert (images.lower_dirs(image_id)[0] / "etc" / "hello").read_bytes() == b"hi"
    assert images.get(image_id[7:19]).repo_tags == ("made:1",)
    await images.archives.import_image(pieces(root), "other", platform="linux/arm/v7")
    other = images.get("other")
    assert (other.os, other.architecture, other.variant) == ("linux", "arm", "v7")


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda files: {}, "contains no image"),
        (lambda files: files | {"manifest.json": b"{"}, "damaged"),
        (lambda files: files | {"manifest.json": b'[{"Config":"x","Layers":null}]'}, "lacks 'x'"),
        (lambda files: {k: v for k, v in files.items() if not k.endswith("r.tar")}, "lacks"),
        (
            lambda files: {k: v + b"\0" * 512 if k.endswith("r.tar") else v
                           for k, v in files.items()},
            "but the image's configuration says",
        ),
        (lambda files: files | {"manifest.json": files["manifest.json"].replace(b"a:1", b"A:1")},
         "must be lowercase"),
    ],
)  # fmt: skip
async def test_an_invalid_archive_is_refused_and_leaves_no_files(
    images: ImageService, tmp_path: Path, change: Any, words: str
) -> None:
    with pytest.raises(Invalid, match=words):
        await images.archives.load(pieces(packed(change(members(archive(tmp_path))))))
    assert images.list() == []
    left = [path for path in (tmp_path / "state" / "images").rglob("*") if path.is_file()]
    assert sorted(path.name for path in left) == ["index.json", "index.json.copy"]


async def test_unfinished_files_of_a_crash_are_removed_at_the_start(
    images: ImageService, tmp_path: Path
) -> None:
    await images.archives.load(pieces(archive(tmp_path)))
    directory = tmp_path / "state" / "images"
    (directory / "layers" / ".1-1" / "fs").mkdir(parents=True)
    (directory / "layers" / ("f" * 64) / "fs").mkdir(parents=True)
    (directory / "blobs" / "sha256" / ("e" * 64)).write_bytes(b"orphan")
    (directory / "ingest" / ".1-2").write_bytes(b"half an upload")
    (directory / "ingest" / ("d" * 64)).write_bytes(b"half a download")
    again = ImageService(DaemonConfig(state_dir=tmp_path / "state"))
    await again.open()
    assert again.list() == images.list()
    assert again.lower_dirs("a:1")[0].is_dir()
    assert len(os.listdir(directory / "layers")) == 1
    assert len(os.listdir(directory / "blobs" / "sha256")) == 2
    assert os.listdir(directory / "ingest") == ["d" * 64], "it can be resumed"
    assert os.listdir(directory / "trash") == []


async def test_an_unfinished_download_is_removed_after_a_day(
    images: ImageService, tmp_path: Path
) -> None:
    directory, now = tmp_path / "state/images/ingest", time.time()
    for name, hours in (("d" * 64, 25), ("e" * 64, 23)):
        (directory / name).write_bytes(b"half a download")
        os.utime(directory / name, (now, now - hours * 3600))
    await images.archives.load(pieces(archive(tmp_path)))
    assert os.listdir(directory) == ["e" * 64]


async def test_a_damaged_configuration_affects_only_its_own_image(
    images: ImageService, tmp_path: Path
) -> None:
    """The image's layers stay, because containers may use them."""
    for name in ("a:1", "b:1"):
        await images.archives.load(pieces(archive(tmp_path, name, name.encode())))
    lost = images.get("a:1")
    blob = lost.id.replace(":", "/")
    (tmp_path / "state/images/blobs" / blob).write_bytes(b"")
    again = ImageService(DaemonConfig(state_dir=tmp_path / "state"))
    await again.open()
    assert again.get("b:1") == images.get("b:1")
    with pytest.raises(NotFound, match="a:1 is damaged; pull or load it again"):
        again.get("a:1")  # new containers would lack the settings in the configuration
    assert again.get(lost.id).layers == lost.layers
    assert (again.lower_dirs("a:1")[0] / "bin/x").exists()
    assert len(again.history("a:1")) == 1


async def test_images_that_are_loaded_at_the_same_time_keep_their_names(
    images: ImageService, tmp_path: Path
) -> None:
    names = [f"n:{number}" for number in range(8)]
    data = [archive(tmp_path, name, name.encode()) for name in names]
    async with asyncio.TaskGroup() as group:
        for one in data:
            group.create_task(images.archives.load(pieces(one)))
        group.create_task(images.archives.load(pieces(data[0])))
    assert sorted(tag for image in images.list() for tag in image.repo_tags) == names
    await images.tag("n:1", "other/name", "x")
    assert images.get("other/name:x").id == images.get("n:1").id


def test_a_full_disk_is_reported(tmp_path: Path) -> None:
    with (
        pytest.raises(Unavailable, match="no space left on the disk"),
        translate_disk_full(tmp_path),
        Path("/dev/full").open("wb", buffering=0) as full,
    ):
        full.write(b"x")
