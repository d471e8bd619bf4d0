"""Defines the errors of the Raft log and its snapshots."""

import re

from common.errors import ShoalError

_VERSIONED = re.compile(rb"(SHOAL[A-Z]+ )([1-9][0-9]{0,3})\n")

_COPY = (
    "If a majority of the other managers runs, stop this daemon, move that directory away and "
    "start it again: it gets a new copy from them. If not, see docs/operations/recovery.md"
)


class LogCorrupted(ShoalError):
    """The files of the Raft log are corrupt.

    The message contains the file, the offset, and what the user can do.
    """

    def __init__(self, path: object, offset: int, what: str) -> None:
        self.what = what
        super().__init__(
            f"the Raft log is damaged: {path} at byte {offset}: {what}. Nothing was changed. "
            f"Check the disk. {_COPY}"
        )


class EncryptionKeyMissing(ShoalError):
    """A file is encrypted with a key that is not in the keyring. The file itself is not corrupt."""

    def __init__(self, path: object, key_id: str, keyring: object) -> None:
        super().__init__(
            f"the Raft log cannot be opened: {path} is encrypted with data key {key_id}, which is "
            f"not in {keyring}. The file is not damaged and nothing was changed. Put back the "
            f"keyring that belongs to this directory (from the same backup). {_COPY}"
        )


class IntegrityCheckFailed(ShoalError):
    """Encrypted data is complete, but this member did not encrypt it for this place.

    Somebody has changed the data, or moved it from another position or file.
    """

    def __init__(self, path: object, offset: int, key_id: str) -> None:
        super().__init__(
            f"the Raft log cannot be trusted: {path} at byte {offset}: the record is complete, but "
            f"was not encrypted here with data key {key_id}. This is not a disk fault: somebody "
            f"changed or moved it. Nothing was changed. {_COPY}"
        )


class NewerFormat(ShoalError):
    """A later release wrote the file in a newer format. The file is not corrupt."""

    def __init__(self, path: object, found: int, known: int) -> None:
        super().__init__(
            f"{path} was written by a later release of Shoal: it has format {found}, and this "
            f"release reads formats up to {known}. It is not damaged, and nothing was changed: do "
            "not move it away. Install that release again, or a later one"
        )


def check_format_version(path: object, content: bytes, magic: bytes) -> None:
    """Raise NewerFormat if `content` starts like `magic`, but with a higher version."""
    found, known = _VERSIONED.match(content), _VERSIONED.match(magic)
    assert known
    if found and found[1] == known[1] and int(found[2]) > int(known[2]):
        raise NewerFormat(path, int(found[2]), int(known[2]))


class StorageFailed(ShoalError):
    """The Raft log could not be read or written. Unconfirmed data may or may not be on disk."""

    def __init__(self, message: str, *, is_full: bool = False) -> None:
        super().__init__(message)
        self.is_full = is_full  # the disk or a quota is full, which passes


class CleanupFailed(StorageFailed):
    """A snapshot was saved, but the files that it replaces could not be deleted."""


class SnapshotGone(ShoalError):
    """The requested snapshot was replaced by a newer one."""
