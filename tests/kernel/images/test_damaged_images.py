"""Damages stored image data, and checks that images are restored and no wrong data is used."""

import errno
import gzip
import os
from pathlib import Path

import msgspec
import pytest

from common.config import DaemonConfig
from common.errors import NotFound, Unavailable
from lab import images as lab_images
from lab.images import File
from worker.builder.image_state import load_from_store
from worker.images.image_service import ImageService
from worker.images.store.build_cache import CachedStep
from worker.images.store.content_store import ContentStore, DiskFull

pytestmark = pytest.mark.root
CUT, FLIPPED, EMPTY = "cut", "flipped", "empty"


async def opened(directory):
    images = ImageService(DaemonConfig(state_dir=directory))
    await images.open()
    return images


def archive(directory, name):
    layers = [lab_images.layer({part: File(part.encode())}) for part in ("base", name)]
    return lab_images.archive(directory / "a.tar", name, layers, {"Cmd": [name]}).read_bytes()


async def load(images, directory, name):
    async def pieces():
        yield archive(directory, name)

    await images.archives.load(pieces())


@pytest.fixture
async def images(tmp_path):
    """Store two images that share a layer."""
    made = await opened(tmp_path)
    for name in ("a:1", "b:1"):
        await load(made, tmp_path, name)
    return made


def damage(path, how):
    data = path.read_bytes()
    changed = {
        CUT: data[: len(data) * 2 // 3],
        FLIPPED: data[:30] + bytes([data[30] ^ 1]) + data[31:],
        EMPTY: b"",
    }
    path.write_bytes(changed[how])


def blob(directory, digest):
    return directory / "images/blobs" / digest.replace(":", "/")


def contents(directory):
    """Return the names of all stored image files: blobs and unpacked layers."""
    parts = ("blobs/sha256", "layers")
    return sorted(name for part in parts for name in os.listdir(directory / "images" / part))


@pytest.mark.parametrize("how", [CUT, FLIPPED, EMPTY, None])
async def test_a_damaged_index_is_restored_from_its_copy(images, tmp_path, how):
    index = tmp_path / "images/index.json"
    if how is None:
        index.unlink()
    else:
        damage(index, how)
    assert (await opened(tmp_path)).list() == images.list()


def plain(found):
    """Return images without the time of their last tag, which only the index stores."""
    return [msgspec.structs.replace(one, tagged=None) for one in found]


@pytest.mark.parametrize("how", [CUT, FLIPPED, EMPTY, None])
async def test_images_are_found_again_without_an_index(images, tmp_path, how, caplog):
    index, before = tmp_path / "images/index.json", contents(tmp_path)
    for path in (index, index.with_name("index.json.copy")):
        if how is None:
            path.unlink()
        else:
            damage(path, how)
    for _ in range(2):  # the second start finds the same images as the first
        again = await opened(tmp_path)
        assert [(one.id, one.layers, one.size) for one in again.list()] == [
            (one.id, one.layers, one.size) for one in images.list()
        ]
        assert contents(tmp_path) == before
    if how == FLIPPED:
        assert plain(again.list()) == plain(images.list())
    assert f"{index} is damaged" in caplog.text
    assert "Images found without it: 2; names: " in caplog.text
    assert index.with_name("index.json.damaged").exists()
    await load(again, tmp_path, "a:1")  # loading the image again restores the missing files
    assert plain([again.get("a:1")]) == plain([images.get("a:1")])


async def test_without_an_index_compressed_layers_are_found_by_unpacking(images, tmp_path):
    layer = images.get("a:1").layers[1]
    plain = blob(tmp_path, layer)
    packed = tmp_path / "packed"
    packed.write_bytes(gzip.compress(plain.read_bytes()))
    plain.unlink()
    async with images.incoming.pause_gc():
        made = await images.incoming.add_layer(packed, layer)
        for name in ("index.json", "index.json.copy"):
            (tmp_path / "images" / name).unlink()
        again = await opened(tmp_path)
    assert again.get_record(images.get("a:1").id).layers[1] == made


async def test_unused_files_stay_while_images_may_be_missing(images, tmp_path):
    image = images.get("a:1")
    blob(tmp_path, image.id).write_bytes(b"{}")  # so the image cannot be found
    for name in ("index.json", "index.json.copy"):
        (tmp_path / "images" / name).write_bytes(b"{")
    before = contents(tmp_path)
    again = await opened(tmp_path)
    assert [one.id for one in again.list()] == [images.get("b:1").id]
    await again.remove(images.get("b:1").id, force=True, in_use=lambda _: [])
    assert image.layers[1].removeprefix("sha256:") in contents(tmp_path)
    assert len(contents(tmp_path)) < len(before)  # the files that only b:1 needs are removed
    (tmp_path / "images/index.json.damaged").unlink()
    await opened(tmp_path)
    assert contents(tmp_path) == []


async def test_an_image_is_found_if_only_its_unpacked_layer_is_left(images, tmp_path):
    image = images.get("a:1")
    blob(tmp_path, image.layers[1]).unlink()
    for name in ("index.json", "index.json.copy"):
        damage(tmp_path / "images" / name, FLIPPED)
    again = await opened(tmp_path)
    assert again.lower_dirs(image.id) == images.lower_dirs(image.id)
    assert plain([again.get("a:1")]) == plain([image])


async def test_a_blob_that_cannot_be_read_is_reported_and_kept(
    images, tmp_path, monkeypatch, caplog
):
    lost, before = blob(tmp_path, images.get("a:1").id), contents(tmp_path)
    for name in ("index.json", "index.json.copy"):
        (tmp_path / "images" / name).unlink()
    opens = Path.open

    def fail(path, *args, **named):
        if path == lost:
            raise OSError(errno.EIO, "the disk fails")
        return opens(path, *args, **named)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", fail)
        assert [one.id for one in (await opened(tmp_path)).list()] == [images.get("b:1").id]
    assert f"cannot read {lost}" in caplog.text
    assert contents(tmp_path) == before


async def test_an_index_that_cannot_be_read_does_not_count_as_damaged(
    images, tmp_path, monkeypatch
):
    read = Path.read_bytes

    def fail(path):
        if path.name == "index.json":
            raise OSError(errno.EIO, "the disk fails")
        return read(path)

    before = sorted(tmp_path.rglob("*"))
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", fail)
        with pytest.raises(Unavailable, match=r"cannot read .*index\.json: the disk fails"):
            await opened(tmp_path)
    assert sorted(tmp_path.rglob("*")) == before
    assert (await opened(tmp_path)).list() == images.list()


@pytest.mark.parametrize("how", [CUT, FLIPPED, EMPTY, None])
async def test_a_damaged_configuration_is_not_used(images, tmp_path, how):
    image = images.get("a:1")
    path = blob(tmp_path, image.id)
    if how is None:
        path.unlink()
    else:
        damage(path, how)
    again = await opened(tmp_path)
    with pytest.raises(NotFound, match="a:1 is damaged; pull or load it again"):
        again.get("a:1")
    with pytest.raises(NotFound, match="pull or load it again"):
        await again.tag(image.id, "c")
    with pytest.raises(NotFound, match="a:1 is damaged"):  # --cache-from then pulls it again
        load_from_store(again, "a:1")
    # the image's containers still need its layers
    assert again.lower_dirs(image.id) == images.lower_dirs(image.id)
    await load(again, tmp_path, "a:1")
    assert plain([again.get("a:1")]) == plain([image])


async def test_a_damaged_configuration_is_restored_from_the_build_cache(
    images, tmp_path, monkeypatch
):
    image = images.get("a:1")
    text, record = image.raw.decode(), images.get_record("a:1")
    step = CachedStep(key="a" * 64, record=record, config=text, told="", created=0, used=0)
    await images.build_cache.add(step)
    await images.build_cache.save()
    damage(blob(tmp_path, image.id), FLIPPED)

    def fail(*_):
        raise DiskFull("no space left")

    with monkeypatch.context() as patch:
        patch.setattr(ContentStore, "put_blob", fail)
        assert (await opened(tmp_path)).get("a:1") == image
    assert (await opened(tmp_path)).get("a:1") == image
    assert blob(tmp_path, image.id).read_bytes() == image.raw


@pytest.mark.parametrize("how", [CUT, FLIPPED, EMPTY, None])
async def test_a_damaged_layer_is_not_saved_to_an_archive(images, tmp_path, how, caplog):
    path = blob(tmp_path, images.get("a:1").layers[1])
    if how is None:
        path.unlink()
    else:
        damage(path, how)
    for _ in range(2):
        with pytest.raises(NotFound, match=f"damaged: {path}; pull or load it again"):
            [chunk async for chunk in images.archives.save(["a:1"])]
    if how is not None:
        assert f"{path} is damaged" in caplog.text
        assert "It belongs to a:1: pull or load that again" in caplog.text
        assert path.with_name(f"{path.name}.damaged").exists()
    await load(images, tmp_path, "a:1")
    assert [chunk async for chunk in images.archives.save(["a:1"])]
    # loading the image has removed the damaged copy
    assert not path.with_name(f"{path.name}.damaged").exists()


async def test_a_layer_without_its_files_is_unpacked_again(images, tmp_path):
    image = images.get("a:1")
    lower = images.lower_dirs(image.id)[0]
    lower.rename(tmp_path / "lost")
    again = await opened(tmp_path)
    with pytest.raises(NotFound, match="a:1 is damaged"):
        again.get("a:1")
    with pytest.raises(NotFound, match="image a:1 has lost its layer"):
        again.lower_dirs(image.id)
    assert len(again.list()) == 2
    # the size of the layer's blob, which still exists
    assert again.layer_sizes()[image.layers[1]] > 0
    await load(again, tmp_path, "a:1")
    assert plain([again.get("a:1")]) == plain([image])
    assert (lower / "a:1").read_bytes() == b"a:1"


async def test_layers_of_a_build_step_that_cannot_be_read_stay(images, tmp_path, monkeypatch):
    image, record = images.get("a:1"), images.get_record("a:1")
    text = image.raw.decode()
    step = CachedStep(key="a" * 64, record=record, config=text, told="", created=0, used=0)
    await images.build_cache.add(step)
    await images.build_cache.save()
    await images.remove("a:1", force=True, in_use=lambda _: [])
    before, read = contents(tmp_path), Path.read_bytes

    def fail(path):
        if path.name == step.key:
            raise OSError(errno.EIO, "the disk fails")
        return read(path)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", fail)
        assert len((await opened(tmp_path)).build_cache) == 0
    assert contents(tmp_path) == before
    assert len((await opened(tmp_path)).build_cache) == 1
