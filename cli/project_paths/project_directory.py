"""Reads the project's files below a mounted path, without what a local run has left there."""

import functools
import os
import stat
import subprocess
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from cli.project_paths.mount_planner import Local
from cli.project_paths.relative_mounts import (
    has_source_extension,
    has_state_suffix,
    is_settings_file,
)
from common.compose.stack_labels import MountDecision
from common.errors import Invalid
from common.model.project_mounts import DEPTH_MAX, FILES_MAX, ProjectFile

BYTES_MAX = 2 << 20  # of all mounted files; a request has 4 MiB, and base64 adds a third
_VISITS_MAX = 10 * FILES_MAX
_GIT_S = 30
_PLACEHOLDERS = {".gitkeep", ".keep"}
_CLUTTER = {".git", ".gitignore", ".DS_Store", "Thumbs.db", "__pycache__"}
# A directory with all the names of one of these sets is a database.
_DATABASE_DIRECTORIES = (
    {"PG_VERSION"},
    {"ibdata1"},
    {"aria_log_control"},
    {"WiredTiger"},
    {"CURRENT", "LOCK"},  # LevelDB, RocksDB
    {"data.mdb"},
    {"wal", "chunks_head"},  # Prometheus
    {"wal", "snap"},  # etcd
    {"node.lock"},  # Elasticsearch
)
_DATABASE_FILES = (".rdb", ".aof", ".aof.manifest", ".duckdb", ".bolt")
_KEYS = ("key", "keyfile", "acme.json", "pgpass", ".netrc", ".erlang.cookie", ".secrets")
_JOURNALS = ("-wal", "-shm", "-journal")
# Binary files that people put into a project
_ASSETS = (
    ".avif .gif .ico .jpeg .jpg .png .webp .mp3 .mp4 .ogg .wav .webm .eot .otf .ttf .woff .woff2 "
    ".docx .odt .pdf .xlsx .bz2 .dump .gz .tar .tgz .xz .zip .zst .jar .mo .so .wasm .mmdb "
    ".cer .der .gpg .jks .keystore .p12 .pfx .swp"
)
_HEAD_BYTES = 8000  # git, too, calls a file binary if these have a zero


class FilesTooLarge(Invalid):
    """The mounted files exceed BYTES_MAX or FILES_MAX."""


class UploadSelection(NamedTuple):
    """The files to send, and the names of those that stay on this computer."""

    sent: list[ProjectFile]
    databases: list[str]
    leftovers: list[str]  # probably written by a local run
    ignored: tuple[str, ...] = ()  # sent although git ignores them; of a directory, only its name

    @property
    def skipped_names(self) -> list[str]:
        return self.databases + self.leftovers


class _Git(NamedTuple):
    tracked: set[Path]  # with their directories
    ignored: set[Path]


class ProjectDirectory:
    """The project's directory on this computer. Its methods raise Invalid and OSError."""

    def __init__(self, root: Path, databases: Collection[Path]) -> None:
        """`databases`: the data directories of the stack's database servers."""
        self._root = root
        self._databases = databases
        self._git = functools.cache(_query_git)

    def path_kind(self, source: Path) -> Local:
        try:
            status = source.stat()
        except FileNotFoundError:
            return "missing"
        if stat.S_ISDIR(status.st_mode):
            return "directory"
        if not stat.S_ISREG(status.st_mode):
            raise Invalid("it is a socket, pipe or device; write its absolute path on the nodes")
        is_blank = not status.st_size and not has_source_extension(source.name)
        is_data = is_blank or has_state_suffix(str(source)) or _is_database_file(source)
        return "data file" if is_data else "file"

    def read_files(
        self, path: str, source: Path, decision: MountDecision, inner: Collection[Path]
    ) -> UploadSelection:
        """Return the files of `path`, which is at `source`, without the paths in `inner`."""
        # A path with ../ or ~ may lie outside of the project, because the compose file names it.
        top = Path(os.path.commonpath([self._root, source]))
        bounds = [self._root.resolve(), top.resolve() / source.relative_to(top)]
        if decision.choice == "volume" and source.is_dir() and not _is_within(source, bounds):
            return UploadSelection([], [], [])
        _check_link(source, bounds)
        is_private = path.startswith("~") and decision.choice != "copy"
        within = (one for one in (source, *source.parents) if one.is_relative_to(top))
        repository = next((one for one in within if os.path.lexists(one / ".git")), top)
        git = _Git(set(), set()) if path.startswith("~") else self._git(repository)
        walk = _Walk(source, decision, git, bounds, self._databases, inner)
        if decision.is_file:
            if walk.is_database(source):
                return UploadSelection([ProjectFile("", b"", 0o666)], [source.name], [])
            if is_private or walk.is_local_state(source):
                mode = _mode(source, b"", source.stat().st_mode)
                return UploadSelection([ProjectFile("", b"", mode)], [], [source.name])
            return UploadSelection(_load(source, [source], bounds), [], [])
        is_strict = is_private or decision.choice == "volume"
        found = list(walk.entries(source, is_strict=is_strict))
        untracked = [one for one in found if one not in git.tracked and not one.is_dir()]
        if (
            decision.kind == "volume"
            and not decision.choice
            and (walk.databases or any(map(_is_program_output, untracked)))
        ):
            # The program has run here, so the keys and uploads beside its database are its own.
            walk.leftovers += untracked
            found = [one for one in found if one in git.tracked]
        return UploadSelection(
            _load(source, found, bounds),
            [str(one.relative_to(source.parent)) for one in walk.databases],
            [str(one.relative_to(source.parent)) for one in walk.leftovers],
            tuple(sorted({_ignored_part(one, source, git) for one in found} - {""})),
        )


class _Walk:
    """Sorts the entries below one mounted path."""

    def __init__(
        self,
        source: Path,
        decision: MountDecision,
        git: _Git,
        bounds: list[Path],
        servers: Collection[Path],
        inner: Collection[Path],
    ) -> None:
        self._source = source
        self._decision = decision
        self._git = git
        self._bounds = bounds
        self._servers = servers
        self._inner = inner
        self._owners = {os.getuid(), bounds[0].stat().st_uid}
        self._visits = 0
        self.databases: list[Path] = []
        self.leftovers: list[Path] = []

    def entries(self, directory: Path, *, is_strict: bool) -> Iterator[Path]:
        """Yield the files and empty directories to send; with `is_strict`, only those in git."""
        try:
            names = {entry.name for entry in directory.iterdir()} - _CLUTTER
        except PermissionError:
            if self._decision.kind != "volume":
                raise
            self.databases.append(directory)  # a container's user has taken it over
            return
        if any(marks <= names for marks in _DATABASE_DIRECTORIES):
            self.databases.append(directory)
            return
        if self._must_be_empty(directory, names):
            names -= _PLACEHOLDERS
        self._visits += len(names)
        if not is_strict and self._visits > _VISITS_MAX:
            raise FilesTooLarge
        if len(directory.parts) - len(self._source.parts) > DEPTH_MAX:
            raise Invalid(f"it has a loop of links, or more than {DEPTH_MAX} levels; remove them")
        if not names and directory != self._source:
            yield directory
        for entry in (directory / name for name in sorted(names)):
            if entry in self._inner:
                continue
            is_inside = not entry.is_symlink() or _is_within(entry, self._bounds)
            is_served = directory in self._servers and not is_settings_file(entry.name)
            if is_served or (is_inside and self.is_database(entry)):
                self.databases.append(entry)
            elif not self._is_tracked(entry) and (is_strict or self._is_leftover(entry)):
                self.leftovers.append(entry)
            elif is_inside and entry.is_dir():
                yield from self.entries(entry, is_strict=is_strict)
            elif entry.is_symlink() or entry.is_file():
                yield entry

    def is_database(self, entry: Path) -> bool:
        """Whether `entry` is a database, and not reference data that the stack only reads."""
        is_wanted = self._decision.choice == "copy" or self._is_tracked(entry)
        return not (is_wanted and self._decision.kind == "copy") and _is_database_file(entry)

    def is_local_state(self, file: Path) -> bool:
        """Whether a local run has filled a file that is mounted by itself."""
        return (
            self._decision.kind == "volume"
            and self._decision.choice != "copy"
            and has_state_suffix(str(file))
            and _read_head(file).strip() not in (b"", b"{}", b"[]")
            and (self._is_ignored(file) or _is_program_output(file))
        )

    def _is_ignored(self, entry: Path) -> bool:
        return not self._git.ignored.isdisjoint((entry, *entry.parents))

    def _must_be_empty(self, directory: Path, names: set[str]) -> bool:
        """Whether a database may be created here. PostgreSQL refuses even a placeholder."""
        return directory in self._servers or (
            self._decision.kind == "volume"
            and names <= _PLACEHOLDERS
            and not any((directory / name).lstat().st_size > len("\r\n") for name in names)
        )

    def _is_tracked(self, entry: Path) -> bool:
        return entry in self._git.tracked

    def _is_leftover(self, entry: Path) -> bool:
        if self._decision.kind != "volume" or self._decision.choice:
            return False
        return self._is_ignored(entry) or entry.lstat().st_uid not in self._owners


def _is_database_file(path: Path) -> bool:
    if not path.is_file():
        return False
    if path.name.endswith(_JOURNALS) and (name := path.name.rpartition("-")[0].strip(".")):
        return _is_database_file(path.with_name(name))
    head = _read_head(path)
    is_binary = path.suffix in (".db", ".sqlite", ".sqlite3") and b"\0" in head  # not a DNS zone
    return is_binary or head.startswith(b"SQLite format 3\0") or path.name.endswith(_DATABASE_FILES)


def _is_program_output(path: Path) -> bool:
    """Whether a file looks like a log, or like data in a format that we do not know."""
    if path.is_symlink() or path.suffix.lower() in _ASSETS.split():
        return False
    head = _read_head(path)
    return b"\0" in head or (bool(head) and path.suffix in (".log", ".pid"))


def _read_head(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(_HEAD_BYTES)
    except PermissionError:
        return b"\0"


def _ignored_part(file: Path, source: Path, git: _Git) -> str:
    """Return the outermost path within `source` that has `file` and that git ignores, or ""."""
    names = file.relative_to(source).parts
    for path in reversed((file, *file.parents)):
        if path in git.ignored and not file.is_dir():
            return "/".join(names[: max(1, len(path.parts) - len(source.parts))])
    return ""


def _is_within(path: Path, bounds: list[Path]) -> bool:
    return any(map(Path(os.path.realpath(path)).is_relative_to, bounds))


def _check_link(path: Path, bounds: list[Path]) -> None:
    if not _is_within(path, bounds):
        raise Invalid(
            f"{path.name} leads out of the project, to {os.path.realpath(path)}; replace the link "
            "with a copy, or mount an absolute path of the nodes"
        )


def _load(source: Path, entries: list[Path], bounds: list[Path]) -> list[ProjectFile]:
    if len(entries) > FILES_MAX:
        raise FilesTooLarge
    files, room = [], BYTES_MAX
    for entry in entries:
        _check_link(entry, bounds)
        name, mode = "/".join(entry.relative_to(source).parts), entry.stat().st_mode
        if stat.S_ISDIR(mode):
            files.append(ProjectFile(name, None, 0o755))
        elif stat.S_ISREG(mode):
            with entry.open("rb") as file:
                data = file.read(room + 1)
            if (room := room - len(data)) < 0:
                raise FilesTooLarge
            files.append(ProjectFile(name, data, _mode(entry, data, mode)))
    return files


def _mode(path: Path, data: bytes, mode: int) -> int:
    """Return the mode for the nodes.

    Programs refuse keys that others can read. But whatever this computer's umask is, they have to
    read their settings and scripts, and write their data, after they have dropped root.
    """
    if path.name == "acme.json":  # git does not keep the mode that Traefik demands
        return 0o600
    if mode & stat.S_IXUSR:
        return 0o755
    is_key = b"PRIVATE KEY-----" in data or path.name.endswith(_KEYS)
    if (is_key or (not data and path.suffix == ".json")) and not mode & 0o077:
        return 0o600
    return 0o666 if has_state_suffix(str(path)) else 0o644


def _query_git(top: Path) -> _Git:
    """Return what git knows of the files in `top`; nothing if they are in no repository."""

    def list_files(*options: str) -> set[Path]:
        command = ["git", "--no-optional-locks", "-C", str(top), "ls-files", "-z", *options]
        try:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_GIT_S, check=True
            )
        except (FileNotFoundError, subprocess.CalledProcessError):
            return set()
        except subprocess.TimeoutExpired as error:
            raise Invalid(f"git did not list its files within {_GIT_S} s; try again") from error
        return {top / os.fsdecode(name) for name in done.stdout.split(b"\0")} - {top}

    tracked = list_files("--recurse-submodules")
    directories = {path.parent for path in tracked}
    tracked |= directories | {above for path in directories for above in path.parents}
    return _Git(tracked, list_files("--others", "--ignored", "--exclude-standard", "--directory"))
