"""The mounts of a Compose project that a node prepares before it starts a task.

They are listed in a label of the container, so Docker's clients keep them, and a change replaces
the tasks. The files of each mount travel as an archive in secrets: these have versions, come back
with a rollback, and are never returned by the API.
"""

import posixpath
from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec

from common.errors import Invalid
from common.model.secret import SECRET_BYTES_MAX
from common.model.task import ContainerSpec

LABEL = "shoal.project_mounts"
RELEASE = "0.5.0"  # the first that knows the label
# A task refers to the secrets of its archives with targets in this directory. They are not mounted.
ARCHIVES = "/.shoal-project/"
MOUNTS_MAX = 200  # of a service
PARTS_MAX = 10  # secrets of an archive
FILES_MAX = 2000  # files and directories of an archive
DEPTH_MAX = 32
_NAME_BYTES_MAX = 255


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


class ProjectFile(msgspec.Struct, frozen=True, array_like=True):
    """A file below the source of a mount. If the source itself is a file, `path` is empty."""

    path: str
    data: bytes | None  # None: an empty directory
    mode: int = 0o644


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
    data = msgspec.msgpack.encode(ordered) if ordered else b""
    return tuple(data[at : at + SECRET_BYTES_MAX] for at in range(0, len(data), SECRET_BYTES_MAX))


def unpack(parts: Sequence[bytes]) -> tuple[ProjectFile, ...]:
    """Return the files of an archive. Raises Invalid."""
    if not parts:
        return ()
    try:
        files = msgspec.msgpack.decode(b"".join(parts), type=tuple[ProjectFile, ...])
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
        if not is_single and (len(names) > DEPTH_MAX or not all(map(_is_name, names))):
            raise Invalid(
                f"project file {file.path[:200]!r}: use a relative path in UTF-8, with at most "
                f"{DEPTH_MAX} levels"
            )
        if not 0 <= file.mode <= 0o777:
            raise Invalid(f"project file {file.path!r} has mode {file.mode:o}; use 0 to 777")
        paths.add(file.path)
        parents.update("/".join(names[:end]) for end in range(1, len(names)))
        if len(paths) + len(parents) > FILES_MAX:
            raise Invalid(f"a mount has more than {FILES_MAX} files; put them into the image")
    if len(paths) < len(files) or any(f.data is not None and f.path in parents for f in files):
        raise Invalid("two project files have the same path; deploy again")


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
        for name in mount.secrets:
            if ARCHIVES + name not in given:
                raise Invalid(
                    f"mount {target} needs secret {name[:80]}, which has its files; keep the "
                    "secret, or remove the mount from the compose file and deploy again"
                )
