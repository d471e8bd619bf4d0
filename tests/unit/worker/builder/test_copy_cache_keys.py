"""Tests that equal cache keys give equal layers, with generated contexts and instructions.

Each context is changed step by step, as between rebuilds.
"""

import os
import random
import shutil
import stat
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from common.errors import Invalid
from worker.builder import copy_instruction, copy_sources
from worker.dockerfile.instructions import Copy

NAMES = ("a", "b", "c")
SOURCES = (".", "*", "a", "b", "a/*", "*/b", "a/b", "a/./*", "*/./b", "**/c", "a/**", "[ab]")
EXCLUDES = ((), (), ("a",), ("*/b",), ("**/c",), ("*", "!a/b"), ("a", "!**/c"))


@pytest.fixture
def memory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


def instruction(rng: random.Random) -> Copy:
    return Copy(
        tuple(rng.sample(SOURCES, rng.choice((1, 1, 2)))),
        rng.choice(("/", "/new/", "/a")),
        stage=rng.choice(("", "other")),
        owner=rng.choice(("", "", "5")),
        mode=rng.choice(("", "", "750", "go-rx")),
        exclude=rng.choice(EXCLUDES),
        parents=rng.random() < 0.5,
    )


def change(rng: random.Random, context: Path) -> None:
    """Create, remove or change one file, often in a way that keeps names and contents."""
    paths = sorted(path for path in context.rglob("*") if not path.is_symlink())
    directories = [context, *(path for path in paths if path.is_dir())]
    new, old = rng.choice(directories) / rng.choice(NAMES), rng.choice(paths or [context])
    kind = rng.choice(("create", "create", "create", "rename", "mode", "replace", "remove"))
    if kind == "create" and not os.path.lexists(new):
        if len(new.relative_to(context).parts) < 3 and rng.random() < 0.6:
            new.mkdir()
        elif rng.random() < 0.2:
            new.symlink_to(rng.choice(NAMES))
        elif rng.random() < 0.2:
            os.mknod(new, stat.S_IFCHR | 0o644, os.makedev(1, 3))
        else:
            new.write_text("same")
    elif kind == "mode":
        old.chmod(rng.choice((0o700, 0o755, 0o2775)))
    elif old == context:
        return
    elif kind == "rename" and not os.path.lexists(new := old.with_name(new.name)):
        old.rename(new)
    elif kind == "replace" and old.is_char_device():
        old.unlink()
        os.mknod(old, stat.S_IFCHR | 0o644, os.makedev(1, rng.choice((3, 5))))
    elif kind == "replace" and old.is_file():
        other = rng.choice([path for path in paths if path.is_file()])
        old.unlink()
        old.write_text(rng.choice(("same", "else"))) if other == old else old.hardlink_to(other)
    elif kind == "remove" and rng.random() < 0.3:
        shutil.rmtree(old) if old.is_dir() else old.unlink()


def layer(path: Path, image: int, found: list[copy_sources.CopySource], do: Copy) -> object:
    """Return everything in the layer but the times, or the error."""
    try:
        copy_instruction.write_copy_layer(path, image, found, do, do.target, 0)
    except Invalid as error:
        return str(error)
    with tarfile.open(path) as tar:
        return [
            (
                one.get_info() | {"mtime": 0, "chksum": 0},
                one.isreg() and tar.extractfile(one).read(),
            )  # type: ignore[union-attr]
            for one in tar
        ]


@pytest.mark.long_matrix
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_equal_cache_keys_give_equal_layers(seed: int, memory: Path) -> None:
    rng = random.Random(seed)
    (context := memory / "context").mkdir()
    (memory / "image/a").mkdir(parents=True, mode=0o711)
    root, image = (os.open(memory / name, os.O_PATH) for name in ("context", "image"))
    instructions = [instruction(rng) for _ in range(10)]
    layers: dict[tuple[Copy, str], object] = {}
    hits = 0
    try:
        for _ in range(25):
            change(rng, context)
        for _ in range(40):
            change(rng, context)
            for do in instructions:
                try:
                    found, key = copy_sources.select_sources(root, do)
                except Invalid:
                    continue
                made = layer(memory / "layer", image, found, do)
                hits += (do, key) in layers
                assert layers.setdefault((do, key), made) == made, do
    finally:
        os.close(root)
        os.close(image)
    assert hits > 50
    assert len(layers) > len(instructions)
