"""Reads and writes the recovery kit: all that opens a cluster's backups, as a small text file.

The file has the form of variables for a shell, with restic's own names, so that plain restic can
use it. It has no checksum, because people have to edit it when the repository or its credentials
have changed after the cluster was lost. Errors never repeat any of its text.
"""

import contextlib
import os
import re
import shlex
import tempfile
from pathlib import Path

from cli.client.errors import CliError
from cli.flags import bounded_read
from common.disk.atomic_files import sync_directory
from common.errors import Invalid
from common.model.backups import RecoveryKit, Repository
from common.state_backups.backup_key import parse_backup_key

_FORMAT = "SHOAL_KIT_FORMAT"
_STATE_KEY = "SHOAL_BACKUP_KEY"  # it comes last, so that a kit without its end is noticed
_FIELDS = {
    "RESTIC_REPOSITORY": "address",
    "RESTIC_PASSWORD": "password",
    "AWS_ACCESS_KEY_ID": "access_key_id",
    "AWS_SECRET_ACCESS_KEY": "secret_access_key",
    "AWS_DEFAULT_REGION": "region",
    "SHOAL_CA_CERTIFICATE": "ca_certificate",
    "SHOAL_SSH_KEY": "ssh_key",
    "SHOAL_KNOWN_HOSTS": "known_hosts",
}
_FILES = ("ca_certificate", "ssh_key", "known_hosts")  # fields with the lines of a file
_HEAD = """\
# Recovery kit of a Shoal cluster. It opens all backups, so keep it secret.
# Keep it away from the cluster's machines, such as in a password manager.
#
# To get the cluster back on empty machines:
#   shoal node add --new-cluster --restore THIS_FILE root@HOST...
# To read the backups with plain restic:
#   set -a; . ./THIS_FILE; set +a; restic snapshots
"""
# Without quotes, a value is plain ASCII, so that an editor's curly quotes are noticed.
_SETTING = re.compile(
    r"""(?:export +)?(\w+) *= *((?:'[^']*'|"[^"]*"|[!#-&(-~])*+)$""", re.MULTILINE
)


def read_kit(path: str | os.PathLike[str]) -> RecoveryKit:
    """Return the kit in the file `path`. Raises CliError."""
    try:
        return parse_kit(bounded_read.read_bytes(path))
    except OSError as error:
        raise CliError(f"cannot read the kit {path}: {error.strerror}") from error
    except Invalid as error:
        raise CliError(f"cannot use {path} as a recovery kit: {error}") from None


def parse_kit(data: bytes) -> RecoveryKit:
    """Return the kit in `data`, even if an editor has changed its white space. Raises Invalid."""
    is_utf16 = data.startswith((b"\xff\xfe", b"\xfe\xff"))
    values = _settings(data.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace"))
    for name in ("RESTIC_REPOSITORY", "RESTIC_PASSWORD", _STATE_KEY):
        if not values.get(name):
            raise Invalid(f"it has no {name}; copy the whole kit again")
    try:
        parse_backup_key(values[_STATE_KEY])
    except Invalid:
        raise Invalid(f"its {_STATE_KEY} is damaged; copy the whole kit again") from None
    fields = {field: values.get(name, "") for name, field in _FIELDS.items()}
    fields |= {field: normalize_key_text(fields[field]) for field in _FILES}
    return RecoveryKit(repository=Repository(**fields), state_key=values[_STATE_KEY])


def _settings(text: str) -> dict[str, str]:
    lines = (line.strip() for line in re.split(r"\r\n|\r|\n", text.replace("\t", " ")))
    text = "\n".join("" if line.startswith("#") else line for line in lines)
    found = re.search(rf"^(?:export +)?{_FORMAT} *= *['\"]?(\d*)", text, re.MULTILINE)
    if found is None:
        raise Invalid(f"it has no line {_FORMAT}=1; `shoal backup enable` writes the kit")
    if found[1] != "1":
        raise Invalid(f"its {_FORMAT} is not 1; a newer release of Shoal may read it")
    values: dict[str, str] = {}
    at = 0
    while at < len(text):
        if text[at] == "\n":
            at += 1
            continue
        setting = _SETTING.match(text, at)
        problem = ""
        if setting is None or "\ufffd" in setting[2]:
            problem = "is not NAME=VALUE with straight quotes, in UTF-8"
        elif setting[1] not in (_FORMAT, _STATE_KEY, *_FIELDS):
            problem = "has an unknown name"
        elif setting[1] in values:
            problem = f"repeats {setting[1]}"
        else:
            # A backslash is no escape, because the writer never uses one.
            values[setting[1]] = re.sub(r"'([^']*)'|\"([^\"]*)\"", r"\1\2", setting[2])
            at = setting.end()
        if problem:
            number = text.count("\n", 0, at) + 1
            raise Invalid(f"line {number} {problem}; correct it, or put # before it")
    return values


def normalize_key_text(text: str) -> str:
    """Return the lines of a key, certificate or known_hosts file in the form that a kit keeps."""
    lines = (" ".join(line.split()) for line in text.splitlines())
    return "".join(f"{line}\n" for line in lines if line and not line.startswith("#"))


def encode_kit(kit: RecoveryKit) -> bytes:
    """Return the contents of the file for `kit`. Raises CliError if it would not be read back."""
    values = {name: getattr(kit.repository, field) for name, field in _FIELDS.items()}
    values = {_FORMAT: "1", **values, _STATE_KEY: kit.state_key}
    text = _HEAD + "".join(f"{name}={shlex.quote(one)}\n" for name, one in values.items() if one)
    data = text.encode(errors="replace")
    with contextlib.suppress(Invalid):
        if parse_kit(data) == _tidied(kit):
            return data
    raise CliError("the address or a credential has a character that a kit cannot hold")


def _tidied(kit: RecoveryKit) -> RecoveryKit:
    fields = {field: getattr(kit.repository, field) for field in _FIELDS.values()}
    fields |= {field: normalize_key_text(fields[field]) for field in _FILES}
    return RecoveryKit(repository=Repository(**fields), state_key=kit.state_key)


def has_same_keys(one: RecoveryKit, other: RecoveryKit) -> bool:
    """Whether both kits are for one repository, and differ at most in their credentials."""
    first, second = (
        (kit.repository.address, kit.repository.password, kit.state_key) for kit in (one, other)
    )
    return first == second


def write_kit(path: str | os.PathLike[str], kit: RecoveryKit) -> None:
    """Write `kit` to the disk, completely or not at all, and only for this user to read.

    An existing file is replaced only if it is a kit with the same keys. Raises CliError.
    """
    data, target = encode_kit(kit), Path(os.path.realpath(path))
    is_new = not os.path.exists(target)
    if not is_new:
        old = read_kit(path)
        if not has_same_keys(old, kit):
            raise CliError(f"{path} is another kit, and is not overwritten; choose another file")
        if old == _tidied(kit):
            return
    try:
        handle, temporary = tempfile.mkstemp(prefix=f".{target.name}.", dir=target.parent)
        try:
            with os.fdopen(handle, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(handle)
            _put(temporary, target, is_new=is_new)
        finally:
            Path(temporary).unlink(missing_ok=True)
        sync_directory(target.parent)
    except OSError as error:
        raise CliError(f"cannot write the kit {path}: {error.strerror}") from error


def _put(temporary: str, target: Path, *, is_new: bool) -> None:
    """Give the file its name. A new one fails if another command has taken the name meanwhile."""
    if is_new:
        try:
            os.link(temporary, target)
        except PermissionError:  # FAT, as on a USB stick, has no links
            target.touch(0o600, exist_ok=False)
        else:
            return
    os.replace(temporary, target)
