"""Chooses the modes and owners that the files of a project have on the nodes.

Programs refuse keys that others can read. But whatever this computer's umask is, they have to read
their settings and scripts, and write their data, after they have dropped root.
"""

import os
import stat
from collections.abc import Iterable
from pathlib import Path

from cli.project_paths.relative_mounts import has_state_suffix
from common.compose.sensitive_names import is_private_key
from common.model.project_mounts import ProjectFile, is_within

_KEY_DIRECTORIES = (".ssh", ".gnupg")
_READ_BY_OTHERS = stat.S_IRGRP | stat.S_IROTH
_NO_MODE = 0o777  # of all files on a Windows drive in WSL
_PROGRAM_STARTS = (b"#!", b"\x7fELF")


class FileModes:
    """Makes the entries of archives for one project. Its methods raise OSError."""

    def __init__(self, root: Path, *, is_extended: bool) -> None:
        """`is_extended`: the cluster takes links, owners, private directories and all modes."""
        self._root = root
        self.is_extended = is_extended
        status = root.stat()
        self.own_uids = {os.getuid(), status.st_uid}
        self._own_gids = {os.getgid(), status.st_gid}
        # What the compose files lack is missing because of the umask, and says nothing. Other
        # entries may be from a container, which has its own umask.
        compose_files = [file for file in root.glob("*.y*ml") if file.is_file()]
        self._usual_bits = 0
        for entry in compose_files or [root]:
            self._usual_bits |= entry.stat().st_mode & _READ_BY_OTHERS
        self._lacks_modes = any(file.stat().st_mode & 0o777 == _NO_MODE for file in compose_files)

    def file(self, name: str, path: Path, data: bytes) -> ProjectFile:
        """Return the entry for the file at `path`."""
        status = path.stat()
        mode = status.st_mode & 0o777
        if self._lacks_modes and mode == _NO_MODE:
            is_program = data.startswith(_PROGRAM_STARTS) or path.suffix == ".sh"
            mode = 0o755 if is_program else 0o644
        is_key = is_private_key(path.name, data)
        if path.name == "acme.json":  # git does not keep the mode that Traefik demands
            return ProjectFile(name, data, 0o600, owner=self._owner(status))
        if is_key and self.is_extended:
            return ProjectFile(name, data, mode & 0o755, owner=self._owner(status))
        if mode & stat.S_IXUSR:
            return ProjectFile(name, data, 0o755)
        will_have_keys = not data and path.suffix == ".json"
        if (is_key or will_have_keys) and not mode & 0o077:
            return ProjectFile(name, data, 0o600)
        return ProjectFile(name, data, 0o666 if has_state_suffix(str(path)) else 0o644)

    def directory(self, name: str, path: Path, sent: Iterable[ProjectFile] = ()) -> ProjectFile:
        """Return the entry for the directory at `path`. `sent` are the entries of its mount."""
        status = path.stat()
        if not self.is_extended or status.st_mode & 0o007 or path == self._root:
            return ProjectFile(name, None, 0o755)
        has_keys = path.name in _KEY_DIRECTORIES or os.path.lexists(path / "authorized_keys")
        if not has_keys and not self._usual_bits & ~status.st_mode:
            return ProjectFile(name, None, 0o755)
        owner = self._owner(status)
        if not has_keys and owner is None and _has_only_plain_files(name, sent):
            return ProjectFile(name, None, 0o755)  # such as a site from `mktemp -d`
        return ProjectFile(name, None, status.st_mode & 0o770, owner=owner)

    def _owner(self, status: os.stat_result) -> tuple[int, int] | None:
        """Return the owner of something private, if it was given to a user of a container."""
        if not self.is_extended or status.st_mode & stat.S_IROTH:
            return None
        is_for_group = status.st_mode & stat.S_IRGRP and status.st_gid not in self._own_gids
        if status.st_uid not in self.own_uids or (status.st_uid == 0 and is_for_group):
            return status.st_uid, status.st_gid
        return None


def _has_only_plain_files(directory: str, sent: Iterable[ProjectFile]) -> bool:
    """Whether `directory` has files, but no key. An empty one may be meant for keys or data."""
    files = [file for file in sent if file.data is not None and is_within(file.path, directory)]
    return bool(files) and not any(is_private_key(file.path, file.data or b"") for file in files)
