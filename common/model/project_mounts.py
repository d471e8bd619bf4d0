"""The mounts of a Compose project that a node prepares before it starts a task.

They are listed in a label of the container, so Docker's clients keep them, and a change replaces
the tasks. The files of each mount travel as an archive in secrets: these have versions, come back
with a rollback, and are never returned by the API.
"""

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from common.errors import Invalid
from common.model.secret import SECRET_BYTES_MAX
from common.model.task import ContainerSpec

LABEL = "shoal.project_mounts"
RELEASE = "0.5.0"  # the first that knows the label
EXTENDED_RELEASE = "0.6.0"  # the first that knows links, owners, private directories and choices
OUTER_LINKS_RELEASE = "0.9.0"  # the first that takes links into other mounts
# A task refers to the secrets of its archives with targets in this directory. They are not mounted.
ARCHIVES = "/.shoal-project/"
MOUNTS_MAX = 200  # of a service
PARTS_MAX = 10  # secrets of an archive
FILES_MAX = 2000  # files and directories of an archive
DEPTH_MAX = 32
_NAME_BYTES_MAX = 255
_LINK_BYTES_MAX = 1024
_ID_MAX = 2**32 - 2
# Begins an archive with links, owners or private directories. Release 0.5.0 would skip their
# fields, but it refuses this byte, which MessagePack does not use.
_EXTENDED = b"\xc1"
_REPORT_BYTES_MAX = 2000  # of a task's conflicts, because each status is stored with them
_MORE = re.compile(r"(.*)//and (\d{1,9}) more", re.DOTALL)  # no path has two slashes

Side = Literal["project", "volume"]


class ConflictChoice(msgspec.Struct, frozen=True):
    """Which side wins the conflicts at `path` and below. A volume obeys each `id` once."""

    path: str  # as in `ProjectFile`
    side: Side
    id: str


class ProjectMount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a node does for the path `target` of a container.

    copy:   it mounts the task's own copy of the archive there. The spec has no mount for it.
    volume: it prepares the volume that the spec mounts there, and copies the archive into it.
    host:   it creates the directory that the spec binds there, at the service's first start.
    """

    kind: Literal["copy", "volume", "host"]
    target: str
    source: str = ""  # as in the compose file, such as ./data
    read_only: bool = False  # of a copy
    secrets: tuple[str, ...] = ()  # names of the archive's parts, in order
    # Paths as in `ProjectFile`. Only these are deleted from a volume, never what is just not sent.
    removed: tuple[str, ...] = ()
    choices: tuple[ConflictChoice, ...] = ()
    is_extended: bool = False  # set by the leader: the archive needs `EXTENDED_RELEASE`


class ProjectFile(msgspec.Struct, frozen=True, array_like=True):
    """A file below the source of a mount. For the source itself, `path` is empty.

    A directory needs an entry only if it is empty, private, or has an owner.
    """

    path: str
    data: bytes | None  # None: a directory; empty for a link
    mode: int = 0o644  # of a directory, it counts only if it is private
    link: str = ""  # the target of a symbolic link
    owner: tuple[int, int] | None = None  # uid and gid; None: the user of the task

    @property
    def is_private(self) -> bool:
        """Whether users other than the owner and the group have no access."""
        return not self.mode & 0o007

    @property
    def is_extended(self) -> bool:
        """Whether it needs `EXTENDED_RELEASE`."""
        return bool(self.link) or self.owner is not None or (self.data is None and self.is_private)


def to_label(mounts: Iterable[ProjectMount]) -> str:
    return msgspec.json.encode(sorted(mounts, key=lambda mount: mount.target)).decode()


def from_label(text: str) -> tuple[ProjectMount, ...]:
    """Raises Invalid."""
    try:
        return msgspec.json.decode(text, type=tuple[ProjectMount, ...])
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise Invalid(f"container label {LABEL}: {error}; deploy the stack again") from error


def from_spec(spec: ContainerSpec | None) -> tuple[ProjectMount, ...]:
    """Return the project mounts of a container whose spec has passed `check`."""
    try:
        return from_label(spec.labels[LABEL]) if spec is not None and LABEL in spec.labels else ()
    except Invalid:  # earlier releases have stored any label
        return ()


def pack(files: Iterable[ProjectFile]) -> tuple[bytes, ...]:
    """Return the data of the secrets for `files`. Raises Invalid.

    It is not compressed, because two versions of zlib may differ, which would restart services.
    """
    ordered = sorted(files, key=lambda file: file.path)
    _check_files(ordered)
    if not ordered:
        return ()
    if any(file.is_extended for file in ordered):
        data = _EXTENDED + msgspec.msgpack.encode(ordered)
    else:
        data = msgspec.msgpack.encode([(file.path, file.data, file.mode) for file in ordered])
    return tuple(data[at : at + SECRET_BYTES_MAX] for at in range(0, len(data), SECRET_BYTES_MAX))


def is_extended_archive(first_part: bytes) -> bool:
    """Return whether an archive needs `EXTENDED_RELEASE`."""
    return first_part.startswith(_EXTENDED)


def is_within(path: str, directory: str) -> bool:
    """Return whether `path` is `directory` or below it. An empty `directory` has all paths."""
    return not directory or path == directory or path.startswith(f"{directory}/")


def unpack(parts: Sequence[bytes]) -> tuple[ProjectFile, ...]:
    """Return the files of an archive. Raises Invalid."""
    if not parts:
        return ()
    data = b"".join(parts).removeprefix(_EXTENDED)
    try:
        files = msgspec.msgpack.decode(data, type=tuple[ProjectFile, ...])
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise Invalid("a secret is not an archive of project files; deploy again") from error
    _check_files(files)
    return files


def _check_files(files: Sequence[ProjectFile]) -> None:
    paths: set[str] = set()
    parents: set[str] = set()
    for file in files:
        names = file.path.split("/")
        is_single = not file.path and len(files) == 1 and file.data is not None
        is_top_directory = not file.path and file.data is None and file.is_extended
        if not is_single and not is_top_directory:
            _check_path(file.path)
        if file.link:
            _check_link(file)
        if not all(0 <= number <= _ID_MAX for number in file.owner or ()):
            raise Invalid(f"project file {file.path!r} has owner {file.owner}; use 0 to {_ID_MAX}")
        if not 0 <= file.mode <= 0o777:
            raise Invalid(f"project file {file.path!r} has mode {file.mode:o}; use 0 to 777")
        paths.add(file.path)
        parents.update("/".join(names[:end]) for end in range(1, len(names)))
        if len(paths) + len(parents) > FILES_MAX:
            raise Invalid(f"a mount has more than {FILES_MAX} files; put them into the image")
    if len(paths) < len(files) or any(f.data is not None and f.path in parents for f in files):
        raise Invalid("two project files have the same path; deploy again")


def _check_path(path: str) -> None:
    names = path.split("/")
    if len(names) > DEPTH_MAX or not all(map(_is_name, names)):
        raise Invalid(
            f"project file {path[:200]!r}: use a relative path in UTF-8, with at most "
            f"{DEPTH_MAX} levels"
        )


def _check_link(file: ProjectFile) -> None:
    """Its target is a path in the container. No node follows it, as tasks can make any link."""
    if not file.path or file.data != b"" or not is_link_target(file.link):
        raise Invalid(
            f"project file {file.path!r} is a link to {file.link[:200]!r}; use a link within a "
            "mounted directory, with .. only at the start of its target"
        )


def is_link_target(target: str) -> bool:
    """Return whether an archive can have a link to `target`."""
    names = [name for name in target.split("/") if name not in ("", ".")]
    # After a name, .. may leave another link.
    has_plain_names = all(map(_is_name, names[names.count("..") :]))
    return has_plain_names and len(target.encode()) <= _LINK_BYTES_MAX


def is_inner_link(path: str, target: str) -> bool:
    """Return whether a link at `path` of a mount stays within it, whatever other links it has."""
    is_relative = bool(path) and not target.startswith("/")
    return (
        is_relative and target.split("/").count("..") <= path.count("/") and is_link_target(target)
    )


def _is_name(name: str) -> bool:
    try:
        is_short = len(name.encode()) <= _NAME_BYTES_MAX
    except UnicodeError:
        return False
    return is_short and name not in ("", ".", "..") and "\0" not in name


def normalize_target(target: str) -> str:
    """Return the target of a mount as the engine stores it."""
    return posixpath.normpath("/" + target.lstrip("/"))


def check(spec: ContainerSpec) -> None:
    """Raise Invalid if the label does not fit the rest of `spec`.

    An entry whose volume or bind mount was removed, as by `--mount-rm`, has no effect.
    """
    mounts = from_label(spec.labels.get(LABEL, "[]"))
    if len(mounts) > MOUNTS_MAX:
        raise Invalid(f"{len(mounts)} paths of the project are mounted; use at most {MOUNTS_MAX}")
    given = {secret.file.name for secret in spec.secrets if secret.file}
    taken = {normalize_target(mount.target) for mount in spec.mounts}
    seen = set()
    for mount in mounts:
        target = normalize_target(mount.target)
        if not mount.target.startswith("/") or target == "/" or "\0" in target:
            raise Invalid(f"mount target {mount.target[:200]!r} is not an absolute path below /")
        if target in seen or (mount.kind == "copy" and target in taken):
            raise Invalid(f"two mounts have the target {target}; remove one from the compose file")
        seen.add(target)
        if len(mount.secrets) > PARTS_MAX:
            raise Invalid(f"mount {target}: its files are too large; put them into the image")
        for path in (*mount.removed, *(choice.path for choice in mount.choices)):
            if path:
                _check_path(path)
        for name in mount.secrets:
            if ARCHIVES + name not in given:
                raise Invalid(
                    f"mount {target} needs secret {name[:80]}, which has its files; keep the "
                    "secret, or remove the mount from the compose file and deploy again"
                )


class FileConflict(NamedTuple):
    """A path of a mount at which the application's version has stayed, against an edit."""

    source: str  # of the mount, such as ./config
    path: str  # within the mount
    unnamed: int = 0  # if not 0, it stands for so many further conflicts in the mount

    @property
    def project_path(self) -> str:
        """The path as `--conflict` takes it."""
        if not self.path:
            return self.source
        return posixpath.join(self.source, self.path)


def to_conflict_report(paths_by_target: Mapping[str, Sequence[str]]) -> tuple[str, ...]:
    """Return `TaskStatus.kept_files`: paths in the container, and a count of those without room."""
    report = []
    room = _REPORT_BYTES_MAX
    for target, paths in paths_by_target.items():
        unnamed = 0
        for path in paths:
            in_container = posixpath.normpath(f"{target}/{path}")
            room -= len(in_container.encode())
            if room >= 0:
                report.append(in_container)
            else:
                unnamed += 1
        if unnamed:
            report.append(f"{target}//and {unnamed} more")
    return tuple(report)


def from_conflict_report(
    report: Iterable[str], mounts: Iterable[ProjectMount]
) -> Iterator[FileConflict]:
    """Yield the conflicts in the report of a task that has `mounts`."""
    by_target = {normalize_target(m.target): m for m in mounts if m.kind == "volume"}
    for line in report:
        path = line
        unnamed = 0
        if match := _MORE.fullmatch(line):
            path = match[1]
            unnamed = int(match[2])
        targets = [target for target in by_target if is_within(path, target)]
        if targets:
            target = max(targets, key=len)
            inner_path = path.removeprefix(target).lstrip("/")
            yield FileConflict(by_target[target].source or target, inner_path, unnamed)
