"""Whatever changes in a project, the node's kept context has the same files as a new one."""

import contextlib
import datetime as dt
import io
import os
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from cli.commands.images.build_context import select_files
from cli.commands.images.incremental_context import ContextFingerprints
from common.errors import Conflict, Invalid
from worker.builder.build_context import read_dockerfile
from worker.builder.context_cache import KEPT_MAX, ContextCache
from worker.builder.file_tree import hash_entries, open_entry, walk
from worker.engine.filesystem.tar_extractor import unpack

pytestmark = pytest.mark.real_time
KEY = "", "app"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "project").mkdir()
    for name in ("Dockerfile", "project/Dockerfile"):
        (tmp_path / name).write_text("FROM scratch")
    return tmp_path / "project"


@pytest.fixture
def node(tmp_path: Path) -> ContextCache:
    return ContextCache(tmp_path, SimpleNamespace(now=lambda: dt.datetime.now(dt.UTC)))


def scan(project: Path, file: str = "") -> ContextFingerprints:
    return ContextFingerprints(select_files(project, file, io.BytesIO()))


async def stream(data: bytes):
    yield data


def as_built(directory: Path, found: ContextFingerprints) -> str:
    root = os.open(directory, os.O_PATH)
    try:
        read_dockerfile(root, found.files.dockerfile)
        with open_entry(root, "") as top:
            return hash_entries(walk(top), with_owner=False)
    finally:
        os.close(root)


async def send(node: ContextCache, found: ContextFingerprints, key=KEY) -> tuple[str, int]:
    version, there = await node.list_fingerprints(key)
    body = b"".join(found.encode_changes(there, io.BytesIO()))
    async with node.update(key, version, stream(body)) as context:
        return as_built(context.files, found), len(body)


def unpacked_anew(found: ContextFingerprints, directory: Path) -> str:
    directory.mkdir()
    context = found.files.to_archive()
    unpack(os.open(directory, os.O_RDONLY), "/", io.BytesIO(b"".join(context.chunks)), False, None)
    assert context.digest() == found.tar_digest
    return as_built(directory, found)


def change(project: Path, rng: random.Random) -> None:
    one, other = (project.joinpath(*rng.choices("abc", k=rng.randint(1, 2))) for _ in "12")
    changes = (
        lambda: one.write_text(rng.choice("xy")),
        lambda: one.mkdir(parents=True),
        lambda: one.symlink_to(other.name),
        lambda: one.hardlink_to(rng.choice([other, project / "Dockerfile"])),
        lambda: one.chmod(rng.choice([0o700, 0o755, 0o775])),
        lambda: one.rename(other),
        lambda: shutil.rmtree(one),
        one.unlink,
        lambda: (project / ".dockerignore").write_text(rng.choice(["", "a\n!a/b", "*ocker*"])),
    )
    with contextlib.suppress(OSError):
        rng.choice(changes)()


@pytest.fixture(autouse=True)
def without_root(monkeypatch) -> None:
    for name in ("chown", "fchown"):
        monkeypatch.setattr(os, name, lambda *_, **__: None)


@pytest.mark.parametrize("seed", range(8))
async def test_changes_give_the_same_files_as_a_whole_tar(node, project, tmp_path, seed):
    rng = random.Random(seed)
    for number in range(30):
        for _ in range(8):
            change(project, rng)
        found = scan(project, rng.choice(["", "", f"{tmp_path}/Dockerfile"]))
        assert (await send(node, found))[0] == unpacked_anew(found, tmp_path / str(number))


async def test_unchanged_files_are_sent_once_for_each_tenant(node, project):
    (project / "large").write_bytes(random.Random(1).randbytes(100_000))
    sizes = [(await send(node, scan(project), key))[1] for key in (KEY, KEY, ("ci", "app"))]
    assert [size > 1000 for size in sizes] == [True, False, True]


async def test_an_edit_that_keeps_size_and_time_arrives_as_the_only_change(node, project):
    async def changed() -> frozenset[str]:
        version, there = await node.list_fingerprints(KEY)
        body = b"".join(scan(project).encode_changes(there, io.BytesIO()))
        async with node.update(KEY, version, stream(body)) as context:
            assert (context.files / "a").read_text() == (project / "a").read_text()
            return context.changed

    for name in "abc":
        (project / name).write_text("1")
    assert await changed() == set()  # there is no version before
    before = (project / "a").stat()
    (project / "a").write_text("2")
    os.utime(project / "a", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert await changed() == {"a"}
    (project / "b").rename(project / "d")
    assert await changed() == {"b", "d"}
    assert await changed() == set()


def test_the_digests_of_files_are_those_of_earlier_releases(project):
    """Otherwise an upgrade would build all images again, and without their cache."""
    (project / "dir").mkdir()
    for name, size in {"empty": 0, "dir/it's ü": 600, 'a"\udcff': 1, "large": 2_000_000}.items():
        (project / name).write_bytes(b"x" * size)
    (project / "second").hardlink_to(project / "dir/it's ü")
    for path in project.rglob("*"):
        path.chmod(0o775 if path.is_dir() else 0o644)
    (project / "link").symlink_to("dir/it's ü")
    found = scan(project)
    assert found.tar_digest == "b1c99d7110f5c3dffddab85f04463eebc39ee199f2e3cb636581cb185bfab19a"
    key = as_built(project, found)
    assert key == "f57dcd7fc7af2a0a8dd804ed6bce109f66dfd5ffe3d9bb7761383ab9347f7375"


async def test_a_file_that_is_edited_after_the_scan_is_not_mistaken(node, project, tmp_path):
    (project / "a").write_text("1")
    early = scan(project)
    (project / "a").write_text("2")
    await send(node, early)
    (project / "a").write_text("1")
    assert early.list_digest != (found := scan(project)).list_digest
    assert (await send(node, found))[0] == unpacked_anew(found, tmp_path / "new")


async def test_a_broken_upload_or_another_build_ends_a_version(node, project, tmp_path):
    await send(node, scan(project))
    version, there = await node.list_fingerprints(KEY)
    body = b"".join(scan(project).encode_changes(there, io.BytesIO()))
    for error, data in ((Invalid, body[:-40]), (Conflict, body)):
        with pytest.raises(error):
            async with node.update(KEY, version, stream(data)):
                pass
    for number in range(KEPT_MAX + 2):
        await send(node, scan(project), ("", str(number)))
    assert sum(name.startswith("context-") for name in os.listdir(tmp_path)) == KEPT_MAX
