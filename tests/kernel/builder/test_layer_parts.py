"""However a project changes, an image with a COPY in parts has the files of one without parts."""

import contextlib
import io
import json
import os
import random
import shutil
import stat
import struct
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

from cli.commands.images.build_context import select_files
from cli.commands.images.incremental_context import ContextFingerprints
from common.clock import SystemClock
from common.config import DaemonConfig
from common.docker.image_reference import parse
from tests.kernel.images.archives import directory, member, pieces, tar
from worker.background_tasks import BackgroundTasks
from worker.builder import layer_parts
from worker.builder.build import Builder
from worker.builder.build_request import BuildRequest, KeptContext
from worker.builder.context_cache import ContextCache
from worker.engine.filesystem.changes import open_image_root
from worker.images.image_service import ImageService

pytestmark = pytest.mark.root

FILES = 180
NAMES = [f"src/p{number // 60}/q{number // 6}/f{number}" for number in range(FILES)]
EPOCH = {"SOURCE_DATE_EPOCH": "1700000000"}  # the time of directories that a build creates
CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)
PLAIN = "FROM scratch\nCOPY src /app/\n"
DOCKERFILES = (
    PLAIN,
    "FROM scratch\nCOPY base /\nCOPY --chown=7:8 --chmod=g+w src /link/in/\nCOPY base/old /last\n",
    "FROM scratch\nCOPY base /\nCOPY src base/app /app/\nENV A=1\n",
    "FROM scratch AS first\nCOPY src /a/\nFROM scratch\nCOPY base /\nCOPY --from=first /a /app\n",
)


class Node:
    """An image store with a builder."""

    def __init__(self, state_dir: Path) -> None:
        state_dir.mkdir()
        self.images = ImageService(DaemonConfig(state_dir=state_dir))
        self.background = BackgroundTasks()
        self.output = ""
        self._contexts = ContextCache(state_dir, SystemClock())
        self._builder = Builder(
            cast(Any, None), self.images, SystemClock(), self.background, state_dir, state_dir
        )

    async def build(self, project: Path, **options: Any) -> str:
        async def report(item: dict[str, Any]) -> None:
            self.output += item.get("stream", "")

        self.output = ""
        return await self._builder.build(BuildRequest(arguments=EPOCH, **options), project, report)

    @contextlib.asynccontextmanager
    async def upload(self, project: Path, dockerfile: str = "") -> AsyncIterator[KeptContext]:
        """Send the changes of `project`, as `stack deploy` does."""
        key, named = ("", "app"), dockerfile and str(project / dockerfile)
        scan = ContextFingerprints(select_files(project, named, io.BytesIO()))
        version, there = await self._contexts.list_fingerprints(key)
        body = b"".join(scan.encode_changes(there, io.BytesIO()))
        async with self._contexts.update(key, version, pieces(body, 1 << 20)) as kept:
            yield kept

    async def deploy(self, project: Path, dockerfile: str = "Dockerfile") -> str:
        async with self.upload(project, dockerfile) as kept:
            return await self.build(kept.files, kept=kept, dockerfile=dockerfile)

    async def forget_all(self) -> None:
        """Remove all images and the cache, but not the kept context."""
        for step in self.images.build_cache:
            await self.images.build_cache.remove(step)
        for image in [*self.images.records()]:
            await self.images.remove(image, True, lambda _: ())

    async def save(self, image: str) -> bytes:
        return b"".join([chunk async for chunk in self.images.archives.save([image])])

    def layers(self, image: str) -> dict[str, int]:
        return {layer.diff_id: layer.blob_size for layer in self.images.get_record(image).layers}

    def files(self, image: str) -> dict[str, object]:
        """Return all that a container sees of each file."""
        root = open_image_root(self.images.lower_dirs(image))
        top = Path(f"/proc/self/fd/{root}")
        first_names: dict[int, str] = {}
        files: dict[str, object] = {}
        try:
            for path in sorted(top.rglob("*")):
                info = path.lstat()
                name = str(path.relative_to(top))
                content: object = None
                if stat.S_ISLNK(info.st_mode):
                    content = path.readlink()
                elif stat.S_ISREG(info.st_mode):
                    attributes = {key: os.getxattr(path, key) for key in os.listxattr(path)}
                    first_name = first_names.setdefault(info.st_ino, name)
                    content = path.read_bytes(), attributes, info.st_nlink, first_name
                files[name] = info.st_mode, info.st_uid, info.st_gid, info.st_mtime, content
        finally:
            os.close(root)
        return files


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Node]]:
    monkeypatch.setattr(layer_parts, "MIN_MEMBERS", FILES // 4)
    nodes = [Node(tmp_path / name) for name in ("node", "other")]
    for node in nodes:
        await node.images.open()
    yield nodes
    for node in nodes:
        await node.background.wait()
        await node.images.close()


@pytest.fixture
def project(tmp_path: Path) -> Path:
    rng = random.Random(1)
    project = tmp_path / "project"
    for name in (*NAMES, "base/old", "base/app/p1/kept", "base/app/p2/q29/f179"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_bytes(rng.randbytes(rng.randrange(2000)))
    (project / "base/app").chmod(0o2751)
    (project / "base/link").symlink_to("app")
    (project / "Dockerfile").write_text(PLAIN)
    return project


def edit(source: Path, rng: random.Random) -> None:
    paths = [path for path in sorted(source.rglob("*")) if not path.is_symlink()]
    file = rng.choice([path for path in paths if path.is_file()])
    parent = rng.choice([path for path in paths if path.is_dir()])
    new = parent / (rng.choice(["new", "ü" * 60, "a.b", "\udcff"]) + str(rng.random()))
    match rng.randrange(11):
        case 0:
            file.write_bytes(rng.randbytes(file.stat().st_size))
        case 1:
            new.write_bytes(rng.randbytes(rng.choice([0, 100, 200_000])))
        case 2:
            file.unlink()
        case 3:
            rng.choice([file, parent]).chmod(rng.choice([0o700, 0o2775, 0o4755, 0o1777]))
        case 4:
            new.symlink_to(rng.choice(["..", "/nowhere", file.name]))
        case 5:
            new.hardlink_to(file)
        case 6:
            file.rename(new)
        case 7:
            new.mkdir()
        case 8:
            os.setxattr(file, "security.capability", CAPABILITY)
        case 9:
            os.chown(rng.choice([file, parent]), 5, 6)
        case 10 if file.parent.parent != source:
            shutil.rmtree(file.parent)


def saved_files(archive: bytes) -> list[tuple[str, bytes]]:
    """Return the regular files in all layers of a saved image, also those that are hidden."""
    files = []
    with tarfile.open(fileobj=io.BytesIO(archive)) as outer:
        (manifest,) = json.load(outer.extractfile("manifest.json"))
        for name in manifest["Layers"]:
            with tarfile.open(fileobj=outer.extractfile(name)) as layer:
                regular = filter(tarfile.TarInfo.isreg, layer)
                files += [(file.name, layer.extractfile(file).read()) for file in regular]
    return files


@pytest.mark.parametrize("seed", range(int(os.environ.get("LAYER_SEEDS", "4"))))
@pytest.mark.long_matrix
async def test_each_release_has_the_files_of_a_build_from_nothing(
    nodes: list[Node], project: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    node, other = nodes
    rng = random.Random(seed)
    (project / "Dockerfile").write_text(DOCKERFILES[seed % len(DOCKERFILES)])
    previous = ""
    for release in range(4):
        image = await node.build(project)
        with monkeypatch.context() as patch:
            patch.setattr(layer_parts, "MIN_MEMBERS", 10**9)
            whole = await other.build(project, fresh=True)
        if previous:  # it shares most of its layers with the new image
            for step in node.images.build_cache:
                await node.images.build_cache.remove(step)
            await node.images.remove(previous, True, lambda _: ())
        else:
            assert len(node.layers(image)) > 10
        assert node.files(image) == other.files(whole)
        assert saved_files(await node.save(image)) == saved_files(await other.save(whole))
        previous = image
        for _ in range(rng.randrange(1, 6)):
            edit(project / "src", rng)
        (project / "src/release").write_text(str(release))


@pytest.mark.parametrize("seed", range(3))
async def test_one_pass_over_a_changed_directory_gives_the_same_image_and_key(
    nodes: list[Node], project: Path, tmp_path: Path, seed: int
) -> None:
    node, other = nodes
    rng = random.Random(seed)
    text = (PLAIN, DOCKERFILES[1], "FROM scratch\nADD . /app\n")[seed]
    (project / "Dockerfile").write_text(text)
    os.setxattr(project / NAMES[0], "security.capability", CAPABILITY)
    (project / "src/large").write_bytes(rng.randbytes(300_000))
    for _ in range(30):
        edit(project / "src", rng)
    changed = frozenset({"src/large"})
    kept = KeptContext(project, changed, changed, tmp_path, tmp_path / "none")
    image = await node.build(project, kept=kept)
    assert await other.build(project) == image
    await node.build(project)
    assert node.output.count("Using cache") == text.count("\n") - 1


def small_edit(source: Path, rng: random.Random) -> None:
    """Do what a day's work does. Hard links are rare, because they end the use of indexes."""
    paths = [path for path in sorted(source.rglob("*")) if not path.is_symlink()]
    file = rng.choice([path for path in paths if path.is_file()])
    parent = rng.choice([source, *(path for path in paths if path.is_dir())])
    name = rng.choice(["a", "z", "ü" * 60, file.name, f"{file.parent.name}.", "p1"])
    new = parent / (name + rng.choice(["", "-x", "0"]))

    def replace_by_directory() -> None:
        file.unlink()
        file.mkdir()
        (file / "inner").write_text("x")

    def replace_by_file() -> None:
        if file.parent != source:
            shutil.rmtree(file.parent)
            file.parent.write_text("x")

    edits = (
        (8, lambda: file.write_bytes(rng.randbytes(file.stat().st_size))),
        (8, lambda: new.write_bytes(rng.randbytes(rng.choice([0, 100, 300_000])))),
        (8, file.unlink),
        (4, lambda: rng.choice([file, parent]).chmod(rng.choice([0o700, 0o2775, 0o1777]))),
        (4, lambda: new.symlink_to(rng.choice(["/dev/null/nowhere", "nowhere"]))),
        (4, lambda: file.rename(new)),
        (4, new.mkdir),
        (2, replace_by_directory),
        (2, replace_by_file),
        (1, lambda: new.hardlink_to(file)),
    )
    weights, actions = zip(*edits, strict=True)
    with contextlib.suppress(OSError):  # the name is taken
        rng.choices(actions, weights)[0]()


KEPT_DOCKERFILES = (
    PLAIN,
    DOCKERFILES[1],
    "FROM scratch\nADD . /app\n",
    "FROM scratch\nCOPY src /\n",
    "FROM scratch\nCOPY base /\nCOPY src /app/\nCOPY src/p1 /app/p0/\n",
    "FROM scratch\nCOPY sources /app/\n",
)


@pytest.mark.parametrize("seed", range(int(os.environ.get("LAYER_SEEDS", "6"))))
@pytest.mark.long_matrix
async def test_uploads_of_changes_give_the_files_and_keys_of_a_build_from_nothing(
    nodes: list[Node], project: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    node, other = nodes
    rng = random.Random(seed)
    text = KEPT_DOCKERFILES[seed % len(KEPT_DOCKERFILES)]
    (project / "Dockerfile").write_text(text)
    (project / "sources").symlink_to("src")
    if rng.random() < 0.5:
        flatten(project / "src", rng)
    for _ in range(8):
        async with node.upload(project) as kept:
            if rng.random() < 0.1:  # the build fails before its COPY
                small_edit(project / "src", rng)
                continue
            image = await node.build(kept.files, kept=kept)
            assert await node.build(kept.files) == image
            assert node.output.count("Using cache") == text.count("\n") - 1
            with monkeypatch.context() as patch:
                patch.setattr(layer_parts, "MIN_MEMBERS", 10**9)
                whole = await other.build(project, fresh=True)
        assert saved_files(await node.save(image)) == saved_files(await other.save(whole))
        assert without_times(node.files(image)) == without_times(other.files(whole))
        if rng.random() < 0.15:
            await node.forget_all()
        for _ in range(rng.randrange(4)):
            small_edit(project / "src", rng)


def flatten(source: Path, rng: random.Random) -> None:
    """Move most files up, so that few directories are in several parts, or none."""
    for package in ("p0", "p2", *rng.choice([(), ("p1/q10", "p1/q11")])):
        for file in sorted((source / package).rglob("f*")):
            file.rename(source / file.name)
        shutil.rmtree(source / package)


def without_times(files: dict[str, Any]) -> dict[str, object]:
    """Leave the times out, which a step from the cache has from an earlier build."""
    return {name: (*facts[:3], facts[4]) for name, facts in files.items()}


@pytest.mark.long_matrix
@pytest.mark.parametrize("changed", [NAMES[100], "src/p1/q12/new", "elsewhere"])
async def test_a_release_reads_only_the_part_with_a_changed_file(
    nodes: list[Node], project: Path, monkeypatch: pytest.MonkeyPatch, changed: str
) -> None:
    node, other = nodes
    await node.deploy(project)
    for release in range(3):
        (project / changed).write_text(str(release))
        async with node.upload(project) as kept:
            with monkeypatch.context() as patch:
                patch.setattr(os, "pread", reads := Mock(wraps=os.pread))
                image = await node.build(kept.files, kept=kept)
            assert ("Using cache" in node.output) == (changed == "elsewhere")
            assert reads.call_count < FILES / 8
            assert node.files(image) == other.files(await other.build(kept.files))


async def test_each_part_of_a_flat_directory_that_is_copied_to_the_root_can_change(
    nodes: list[Node], project: Path
) -> None:
    node, flat = nodes[0], project / "flat"
    flat.mkdir()
    for number in range(FILES):
        (flat / f"f{number:03}").write_text("first")
    (project / "Dockerfile").write_text("FROM scratch\nCOPY flat /\n")
    for number in (0, 89, 7, 179, 81):
        (flat / f"f{number:03}").write_text("changed")
        files = saved_files(await node.save(await node.deploy(project)))
        assert files == [(file.name, file.read_bytes()) for file in sorted(flat.iterdir())]


@pytest.mark.parametrize("releases", [1, 6])
async def test_a_part_that_grows_is_cut_again(
    nodes: list[Node], project: Path, releases: int
) -> None:
    node, vendor = nodes[0], project / "src/p1/q12/vendor"
    await node.deploy(project)
    vendor.mkdir()
    for release in range(releases):
        for number in range(90 // releases):
            (vendor / f"v{release}-{number}").write_bytes(bytes(1000))
        sizes = node.layers(await node.deploy(project)).values()
    assert max(sizes) < sum(sizes) / 5


async def test_an_edit_that_keeps_size_and_time_arrives(nodes: list[Node], project: Path) -> None:
    node, file = nodes[0], project / NAMES[100]
    for text in (b"one", b"two", b"six"):
        file.write_bytes(text)
        os.utime(file, (1, 1))
        files = dict(saved_files(await node.save(await node.deploy(project))))
        assert files[NAMES[100].replace("src", "app")] == text


async def test_a_dockerfile_leaves_the_image_once_it_is_ignored(
    nodes: list[Node], project: Path
) -> None:
    node = nodes[0]
    (project / "src/p1/Dockerfile").write_text("FROM scratch\nCOPY src /app\n")
    for ignored in ("", "**/Dockerfile", ""):
        (project / ".dockerignore").write_text(ignored)
        image = await node.deploy(project, "src/p1/Dockerfile")
        assert ("app/p1/Dockerfile" in node.files(image)) == (not ignored)


@pytest.mark.parametrize("tie", ["hard link", "link in the image"])
async def test_a_new_tie_between_two_parts_gives_the_layers_of_a_build_from_nothing(
    nodes: list[Node], project: Path, tie: str
) -> None:
    node, other = nodes
    (project / "base/app/a").symlink_to("p1/q12")
    (project / "Dockerfile").write_text("FROM scratch\nCOPY base /\nCOPY src /app/\n")
    await node.deploy(project)
    if tie == "hard link":
        (project / "src/z").hardlink_to(project / "src/p1/q12/f72")
    else:
        (project / "src/a").mkdir()
        (project / "src/a/f72").write_text("replaced by a later file")
    async with node.upload(project) as kept:
        image = await node.build(kept.files, kept=kept)
        assert node.layers(image) == other.layers(await other.build(kept.files))


async def test_the_changes_of_a_build_that_failed_before_its_copy_arrive(
    nodes: list[Node], project: Path
) -> None:
    node = nodes[0]
    await node.deploy(project)
    (project / NAMES[10]).write_text("first")
    async with node.upload(project):
        pass
    (project / NAMES[100]).write_text("second")
    files = saved_files(await node.save(await node.deploy(project)))
    assert {b"first", b"second"} <= {content for _, content in files}


async def test_a_changed_line_adds_at_most_a_tenth_of_the_layer(
    nodes: list[Node], project: Path
) -> None:
    node, rng = nodes[0], random.Random(2)
    before = node.layers(await node.build(project))
    for name in rng.sample(NAMES, 8):
        file = project / name
        content = file.read_bytes()
        file.unlink()  # as an editor does it, which changes the time of the directory
        file.write_bytes(content[::-1] + b"!")
        os.utime(project / "src", (0, rng.randrange(10**9)))
        after = node.layers(await node.build(project))
        parts = list(after)[:-1]  # the last has only directories, which are many in this project
        added = sum(after[part] for part in parts if part not in before)
        assert 0 < added <= sum(after.values()) / 10
        assert len(after) < 30
        before = after


async def test_the_cache_and_cache_from_give_all_parts_of_a_step(
    nodes: list[Node], project: Path
) -> None:
    node, other = nodes
    (project / "Dockerfile").write_text(f"{PLAIN}COPY src /app/\nCOPY base /base\nENV A=1\n")
    image = await node.build(project, names=(parse("app:1"),))
    assert len(node.layers(image)) > 10
    assert sum(bool(row["size"]) for row in node.images.history(image)) > 20
    assert await node.build(project) == image
    assert node.output.count("Using cache") == 4
    await other.images.archives.load(pieces(await node.save("app:1"), 1 << 20))
    assert await other.build(project, cache_from=("app:1",)) == image
    assert other.output.count("Using cache") == 4
    assert other.files(image) == node.files(image)


async def test_no_cache_writes_a_damaged_part_again(nodes: list[Node], project: Path) -> None:
    node = nodes[0]
    first = next(iter(node.layers(await node.build(project))))
    blob = node.images.directory / "blobs/sha256" / first.removeprefix("sha256:")
    sound = blob.read_bytes()
    blob.write_bytes(sound[::-1])
    await node.build(project, fresh=True)
    assert blob.read_bytes() == sound


async def test_the_disk_needs_room_for_all_new_parts_together(
    nodes: list[Node], project: Path
) -> None:
    async def make_room(_: Path, size: int) -> None:
        asked.append(size)

    node, asked = nodes[0], [0]
    node.images.incoming.reserve.make_room = make_room
    await node.build(project)
    assert max(asked) > sum((project / name).stat().st_size for name in NAMES)


async def test_many_large_copies_leave_room_below_dockers_limit_of_layers(
    nodes: list[Node], project: Path
) -> None:
    copies = "".join(f"COPY src /app{number}/\n" for number in range(8))
    (project / "Dockerfile").write_text(f"FROM scratch\n{copies}")
    assert 40 < len(nodes[0].layers(await nodes[0].build(project))) <= 80


async def test_a_directory_of_an_archive_replaces_its_file(
    nodes: list[Node], project: Path
) -> None:
    files = [member(f"f{number}", b"x") for number in range(FILES)]
    archive = tar(member("d", b"old"), *files, directory("d"), member("d/in", b"new"))
    (project / "all.tar").write_bytes(archive)
    (project / "Dockerfile").write_text("FROM scratch\nADD all.tar /\n")
    assert len(nodes[0].layers(await nodes[0].build(project))) == 1
