"""Compiles the shop against Debian's SQLite and LevelDB, and makes the layers of its images."""

import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from lab import images
from lab.namespaces import LabError
from tests.support.finders.compare.image_volumes.shop.traits import ABSENT, CLOSED, LEVELDB, Shop

SOURCE = Path(__file__).with_name("shop.c")
HEADERS = (Path("/usr/include/sqlite3.h"), Path("/usr/include/leveldb/c.h"))
_PICTURE = b"\x89PNG\r\n\x1a\n\x00\x00\x00\rIHDR"
# LevelDB numbers its files anew at each start, so these meet different files of a task.
_DEVELOPERS_STARTS = {1: 1, 2: 2, 3: 3, 4: 1}  # by build


class Layers:
    """Keeps the compiled programs in `directory`. All methods raise LabError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def libraries(self) -> bytes:
        files = {
            str(library).lstrip("/"): images.File(library.read_bytes(), 0o755)
            for library in images.libraries(self._program(1))
        }
        return images.layer(files)

    def release(self, shop: Shop, build: int) -> bytes:
        home = shop.home.strip("/")
        files = {
            f"{home}/shop": images.File(self._program(build).read_bytes(), 0o755),
            f"{home}/page.html": images.File(b"build %d" % build),
            f"{home}/logo.png": images.File(_PICTURE + b"%d" % build),
        }
        if shop.database(build) != ABSENT:
            files |= self._developers_database(shop, build)
        return images.layer(files, ("data",))

    def _developers_database(self, shop: Shop, build: int) -> dict[str, images.File]:
        starts = _DEVELOPERS_STARTS[build] if shop.store == LEVELDB else 1
        ends = [*[CLOSED] * (starts - 1), shop.database(build)]
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            for end in ends:
                _run([self._program(build), shop.store, end, f"test-{build}"], directory)
            files = sorted(directory.iterdir())
            return {f"data/{file.name}": images.File(file.read_bytes()) for file in files}

    def _program(self, build: int) -> Path:
        path = self._directory / f"shop-{build}"
        if not path.exists():
            self._directory.mkdir(parents=True, exist_ok=True)
            libraries = "-lsqlite3", "-lleveldb"
            _run(["cc", f"-DBUILD={build}", SOURCE, "-o", path, *libraries], self._directory)
        return path


def _run(command: Sequence[str | Path], directory: Path) -> None:
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise LabError(f"{command[0]} has failed: {done.stderr}")
