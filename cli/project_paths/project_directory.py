"""Reads the project's files below a mounted path, without what a local run has left there."""

import functools
import os
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from cli.project_paths import git_files
from cli.project_paths.file_modes import FileModes
from cli.project_paths.git_files import GitFiles
from cli.project_paths.home_directory import HomeDirectory
from cli.project_paths.mount_planner import Local
from cli.project_paths.relative_mounts import (
    RelativeMount,
    has_state_suffix,
    is_settings_file,
    leads_into_other_mount,
)
from common.compose.stack_labels import MountDecision
from common.errors import Invalid
from common.model.project_mounts import DEPTH_MAX, FILES_MAX, ProjectFile, is_inner_link, is_within
from common.volumes.database_table import DIRECTORY_MARKS

BYTES_MAX = 2 << 20  # of all mounted files; a request has 4 MiB, and base64 adds a third
_VISITS_MAX = 10 * FILES_MAX
_PLACEHOLDERS = {".gitkeep", ".keep"}
_CLUTTER = {".git", ".gitignore", ".DS_Store", "Thumbs.db", "__pycache__"}
_DATABASE_FILES = (".rdb", ".aof", ".aof.manifest", ".duckdb", ".bolt")
_JOURNALS = ("-wal", "-shm", "-journal")
_LOGS = (".log", ".pid")
_HEAD_BYTES = 8000


class FilesTooLarge(Invalid):
    """The mounted files exceed BYTES_MAX or FILES_MAX."""


class UploadSelection(NamedTuple):
    """The files to send, and the names of those that stay on this computer."""

    sent: list[ProjectFile]
    # For the user, with the name of the mounted directory
    databases: list[str]
    leftovers: list[str]  # probably written by a local run
    # The rest is for the leader, named as in `sent`; `CheckoutFiles` explains it.
    ignored: tuple[str, ...] = ()  # sent although git ignores them; of a directory, only its name
    tracked: Collection[str] = ()
    unsent: Collection[str] = ()
    deleted: Collection[str] = ()
    is_in_git: bool = False
    has_local_run: bool = False
    not_checked_out: Sequence[str] = ()  # git has them, but not on this computer's disk
    private_modes: Mapping[str, int] = {}

    @property
    def skipped_names(self) -> list[str]:
        return self.databases + self.leftovers


class ReadRequest(NamedTuple):
    """A mounted path to read."""

    path: str
    source: Path
    decision: MountDecision
    inner: Collection[Path] = ()  # mounted paths within it, which are read by themselves
    has_consent: bool = False  # to send it from the home directory
    is_compared: bool = False  # the leader will compare it with deployed files
    former_files: Collection[str] = ()  # what it had before it was unmounted, named as if sent
    uses: Sequence[RelativeMount] = ()  # empty if the cluster takes no links into other mounts
    prefers_copies: bool = False  # such a link is followed if the project has its files


class ProjectDirectory:
    """The project's directory on this computer. Its methods raise Invalid and OSError."""

    def __init__(
        self, root: Path, home: HomeDirectory, databases: Collection[Path], *, is_extended: bool
    ) -> None:
        """`databases`: the data directories of the stack's database servers.

        `is_extended`: the cluster takes links, owners and private directories.
        """
        self._root = root
        self._home = home
        self._databases = databases
        self._is_extended = is_extended
        self._list_git_files = functools.cache(git_files.list_files)

    @functools.cached_property
    def _modes(self) -> FileModes:
        return FileModes(self._root, is_extended=self._is_extended)

    def path_kind(self, source: Path) -> Local:
        try:
            status = source.stat()
        except FileNotFoundError:
            return "missing"
        if stat.S_ISDIR(status.st_mode):
            return "directory"
        if not stat.S_ISREG(status.st_mode):
            raise Invalid("it is a socket, pipe or device; write its absolute path on the nodes")
        is_data = has_state_suffix(str(source)) or _is_database_file(source)
        return "data file" if is_data else "file"

    def is_personal(self, path: str, source: Path) -> bool:
        """Return whether a path is of the user's home directory, and not of a project in it."""
        if path.startswith("~"):
            return True
        if not self._home.has(source):
            return False
        if source.is_relative_to(self._root) and source in self._list_git_files(self._root).tracked:
            return False  # some CI jobs make their checkout the home directory
        above = (source, *source.parents)
        top = next((directory for directory in above if os.path.lexists(directory / ".git")), None)
        return top is None or not self._home.is_repository_within(top)

    def read_files(self, request: ReadRequest) -> UploadSelection:
        """Return the files of a mounted path."""
        source = request.source
        # A path with ../ or ~ may lie outside of the project, because the compose file names it.
        top = Path(os.path.commonpath([self._root, source]))
        bounds = [self._root.resolve(), top.resolve() / source.relative_to(top)]
        is_volume_chosen = request.decision.choice == "volume"
        if is_volume_chosen and source.is_dir() and not _is_within(source, bounds):
            return UploadSelection([], [], [], unsent=[""])
        _check_link(source, bounds)
        is_personal = self.is_personal(request.path, source)
        git = GitFiles(top, set(), set()) if is_personal else self._git_files(source, top)
        walk = _Walk(request, git, bounds, self._databases, self._modes)
        is_withheld = is_personal and not request.has_consent
        if request.decision.is_file:
            return self._read_single_file(request, walk, git, is_withheld=is_withheld)
        entries = list(walk.entries(source, is_strict=is_withheld or is_volume_chosen))
        untracked = [entry for entry in entries if not walk.is_tracked(entry)]
        logs = [entry for entry in untracked if _is_log(entry)]
        has_local_run = request.decision.kind == "volume" and bool(walk.databases or logs)
        if has_local_run and not request.decision.choice:
            left_out = _left_by_local_run(request, untracked, logs, has_git=git.has_history)
            walk.leftovers += [entry for entry in left_out if not walk.is_directory(entry)]
            entries = sorted(set(entries) - set(left_out))
        if not is_personal:
            self._check_links_into_home(walk, entries)
        sent = walk.load(entries)
        deleted: list[str] = []
        absent: list[str] = []
        if request.is_compared and git.has_history:
            absent = git_files.list_not_checked_out(git, source)
            deleted = _without(git_files.list_removed(git, source)[:FILES_MAX], absent)
        return UploadSelection(
            sent=sent,
            databases=_relative_names(walk.shown_databases(), source.parent),
            leftovers=_relative_names(walk.leftovers, source.parent),
            ignored=tuple(sorted({_ignored_part(entry, source, git) for entry in entries} - {""})),
            tracked=[file.path for file in sent if walk.has_in_git(source / file.path)],
            unsent=_relative_names([*walk.databases, *walk.leftovers, *walk.placeholders], source),
            deleted=deleted,
            is_in_git=git.has_history,
            has_local_run=has_local_run,
            not_checked_out=absent,
            private_modes=walk.private_modes,
        )

    def uncommitted_names(self, source: Path) -> list[str]:
        """Return the files of a path that have changed since the commit, with the path's name."""
        git = self._git_files(source, Path(os.path.commonpath([self._root, source])))
        return git_files.list_uncommitted(git, source)

    def is_outside_of_git(self, source: Path) -> bool:
        """Return whether a path is in a repository that has never had it."""
        git = self._git_files(source, Path(os.path.commonpath([self._root, source])))
        if not git.has_history or source in git.tracked:
            return False
        return not git_files.list_removed(git, source)

    def read_missing_directory(self, source: Path) -> UploadSelection | None:
        """Return what has left git, if git has removed a directory with its last file."""
        git = self._git_files(source, Path(os.path.commonpath([self._root, source])))
        if not git.has_history or source in git.tracked:
            return None
        deleted = git_files.list_removed(git, source)
        if not deleted:
            return None
        return UploadSelection([], [], [], unsent=[""], deleted=deleted[:FILES_MAX], is_in_git=True)

    def _git_files(self, source: Path, top: Path) -> GitFiles:
        within = (above for above in (source, *source.parents) if above.is_relative_to(top))
        repository = next((above for above in within if os.path.lexists(above / ".git")), top)
        return self._list_git_files(repository)

    def _read_single_file(
        self, request: ReadRequest, walk: "_Walk", git: GitFiles, *, is_withheld: bool
    ) -> UploadSelection:
        source = request.source
        nothing = UploadSelection([], [], [], is_in_git=git.has_history)
        if walk.is_database(source):
            blank = ProjectFile("", b"", 0o666)
            return nothing._replace(sent=[blank], databases=[source.name], unsent=[""])
        if is_withheld or walk.is_local_state(source):
            blank = self._modes.file("", source, b"")
            return nothing._replace(sent=[blank], leftovers=[source.name], unsent=[""])
        tracked = [""] if walk.has_in_git(source) else []
        return nothing._replace(sent=walk.load([source]), tracked=tracked)

    def _check_links_into_home(self, walk: "_Walk", entries: Iterable[Path]) -> None:
        """Raise Invalid for links to the user's own files, if the project is the home directory."""
        for entry in entries:
            real = Path(os.path.realpath(entry))
            is_followed = real != walk.real_source / entry.relative_to(walk.source)
            is_own = is_followed and real.is_relative_to(self._root) and self.is_personal("", real)
            if is_own and not walk.kept_link(entry):
                raise Invalid(f"{entry.name} leads to {real}, in your home directory; mount that")


class _Walk:
    """Sorts the entries below one mounted path, and reads them."""

    def __init__(
        self,
        request: ReadRequest,
        git: GitFiles,
        bounds: list[Path],
        servers: Collection[Path],
        modes: FileModes,
    ) -> None:
        self.source = request.source
        self.real_source = request.source.resolve()
        self._decision = request.decision
        self._inner = request.inner
        self._uses = request.uses
        self._prefers_copies = request.prefers_copies
        self._git = git
        self._bounds = bounds
        self._servers = servers
        self._modes = modes
        self._visits = 0
        self.databases: list[Path] = []
        self.leftovers: list[Path] = []
        self.placeholders: list[Path] = []
        self.private_modes: dict[str, int] = {}

    def entries(self, directory: Path, *, is_strict: bool) -> Iterator[Path]:
        """Yield the files, links and empty directories to send; with `is_strict`, those in git."""
        try:
            names = {entry.name for entry in directory.iterdir()} - _CLUTTER
        except PermissionError:
            if self._decision.kind != "volume":
                raise
            self.databases.append(directory)  # a container's user has taken it over
            return
        if any(marks <= names for marks in DIRECTORY_MARKS):
            self.databases.append(directory)
            return
        if self._must_be_empty(directory, names):
            placeholders = (directory / name for name in sorted(names & _PLACEHOLDERS))
            self.placeholders += [file for file in placeholders if not self.is_tracked(file)]
            names -= _PLACEHOLDERS
        self._visits += len(names)
        if not is_strict and self._visits > _VISITS_MAX:
            raise FilesTooLarge
        if len(directory.parts) - len(self.source.parts) > DEPTH_MAX:
            raise Invalid(f"it has a loop of links, or more than {DEPTH_MAX} levels; remove them")
        if not names and directory != self.source:
            yield directory
        for entry in (directory / name for name in sorted(names)):
            if entry in self._inner:
                continue
            is_inside = not entry.is_symlink() or _is_within(entry, self._bounds)
            is_served = directory in self._servers and not is_settings_file(entry.name)
            if is_served or (is_inside and self.is_database(entry)):
                self.databases.append(entry)
            elif not self.is_tracked(entry) and (is_strict or self._is_leftover(entry)):
                self.leftovers.append(entry)
            elif is_inside and self.is_directory(entry):
                yield from self.entries(entry, is_strict=is_strict)
            elif entry.is_symlink() or entry.is_file():
                yield entry

    def load(self, entries: list[Path]) -> list[ProjectFile]:
        """Return the archive's entries for `entries`, and for the private directories above."""
        if len(entries) > FILES_MAX:
            raise FilesTooLarge
        files = []
        room = BYTES_MAX
        for entry in entries:
            name = _relative_name(entry, self.source)
            link = self.kept_link(entry)
            if not link or is_inner_link(name, link):
                _check_link(entry, self._bounds)
            if link:
                files.append(ProjectFile(name, b"", link=link))
            elif stat.S_ISDIR(entry.stat().st_mode):
                files.append(self._modes.directory(name, entry))
            elif entry.is_file():
                with entry.open("rb") as file:
                    data = file.read(room + 1)
                room -= len(data)
                if room < 0:
                    raise FilesTooLarge
                files.append(self._modes.file(name, entry, data))
        above = {directory for entry in entries for directory in entry.parents}
        if self.source.is_dir() and not self.databases:  # these choose their own mode
            above.add(self.source)
        for directory in sorted(above):
            if directory.is_relative_to(self.source):
                name = _relative_name(directory, self.source)
                private = self._modes.directory(name, directory, files)
                if private.is_extended:
                    files.append(private)
                elif (on_disk := self._modes.directory(name, directory)).is_extended:
                    self.private_modes[name] = on_disk.mode
        return files

    def shown_databases(self) -> list[Path]:
        """Return the databases, but a server's directory in place of each of its entries."""
        shown = (path.parent if path.parent in self._servers else path for path in self.databases)
        return list(dict.fromkeys(shown))

    def is_directory(self, entry: Path) -> bool:
        return entry.is_dir() and not self.kept_link(entry)

    def kept_link(self, entry: Path) -> str:
        """Return the target of a link that is sent as a link, or "". Others are followed."""
        if not self._modes.is_extended or entry == self.source or not entry.is_symlink():
            return ""
        if any(entry in mounted.parents for mounted in self._inner):
            return ""  # nodes mount no path that leads through a link
        name = entry.relative_to(self.source)
        target = os.readlink(entry)
        if entry.parent.resolve() != self.real_source / name.parent:
            return ""
        is_kept = is_inner_link(str(name), target) or self._is_for_other_mount(entry, target)
        return target if is_kept else ""

    def _is_for_other_mount(self, link: Path, target: str) -> bool:
        """All services get the same files. So a link is followed if one of them needs a copy."""
        name = _relative_name(link, self.source)
        answers = [leads_into_other_mount(use, name, target) for use in self._uses]
        has_copy = link.exists() and _is_within(link, self._bounds)
        wants_copy = self._prefers_copies or not all(answers)
        return any(answers) and not (wants_copy and has_copy)

    def is_database(self, entry: Path) -> bool:
        """Whether `entry` is a database, and not reference data that the stack only reads."""
        is_wanted = self._decision.choice == "copy" or self.is_tracked(entry)
        return not (is_wanted and self._decision.kind == "copy") and _is_database_file(entry)

    def is_local_state(self, file: Path) -> bool:
        """Whether a local run has filled a file that is mounted by itself."""
        return (
            self._decision.kind == "volume"
            and self._decision.choice != "copy"
            and has_state_suffix(str(file))
            and _read_head(file).strip() not in (b"", b"{}", b"[]")
            and (self._is_ignored(file) or _is_log(file) or not os.access(file, os.R_OK))
        )

    def _is_ignored(self, entry: Path) -> bool:
        return any(path in self._git.ignored for path in (entry, *entry.parents))

    def _must_be_empty(self, directory: Path, names: set[str]) -> bool:
        """Whether a database may be created here. PostgreSQL refuses even a placeholder."""
        return directory in self._servers or (
            self._decision.kind == "volume"
            and names <= _PLACEHOLDERS
            and not any((directory / name).lstat().st_size > len("\r\n") for name in names)
        )

    def is_tracked(self, entry: Path) -> bool:
        return entry in self._git.tracked

    def has_in_git(self, entry: Path) -> bool:
        """Whether git has what is sent for `entry`, which may be reached by a link."""
        if self.kept_link(entry) or not self._git.tracked:
            return self.is_tracked(entry)
        real = self._git.without_links(entry)
        return self.is_tracked(real) and real not in self._git.hidden_edits

    def _is_leftover(self, entry: Path) -> bool:
        if self._decision.kind != "volume" or self._decision.choice:
            return False
        return self._is_ignored(entry) or entry.lstat().st_uid not in self._modes.own_uids


def _left_by_local_run(
    request: ReadRequest, untracked: list[Path], logs: list[Path], *, has_git: bool
) -> list[Path]:
    """Return the entries beside a database or log that are not sent.

    Keys and uploads there are the program's own. But without git, the settings look the same, and
    only the leader can tell, by the files that the path has or had.
    """
    if has_git:
        return untracked
    if request.is_compared:
        return logs
    former = {request.source / name for name in request.former_files}.difference(logs)
    return [entry for entry in untracked if entry not in former]


def _without(names: Iterable[str], paths: Collection[str]) -> list[str]:
    """Return those of `names` that are not within one of `paths`."""
    return [name for name in names if not any(is_within(name, path) for path in paths)]


def _relative_name(path: Path, top: Path) -> str:
    return "/".join(path.relative_to(top).parts)


def _relative_names(paths: Iterable[Path], top: Path) -> list[str]:
    return [_relative_name(path, top) for path in paths]


def _is_database_file(path: Path) -> bool:
    if not path.is_file():
        return False
    if path.name.endswith(_JOURNALS) and (name := path.name.rpartition("-")[0].strip(".")):
        return _is_database_file(path.with_name(name))
    head = _read_head(path)
    is_binary = path.suffix in (".db", ".sqlite", ".sqlite3") and b"\0" in head  # not a DNS zone
    return is_binary or head.startswith(b"SQLite format 3\0") or path.name.endswith(_DATABASE_FILES)


def _is_log(path: Path) -> bool:
    """Whether a program has written its log or its process id there."""
    return path.suffix in _LOGS and path.is_file() and path.stat().st_size > 0


def _read_head(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(_HEAD_BYTES)
    except PermissionError:
        return b"\0"


def _ignored_part(file: Path, source: Path, git: GitFiles) -> str:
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
