"""Parses the options of the local volume driver, which say what to mount as a volume. Does no I/O.

type    a file system of the kernel (tmpfs, nfs, ext4, …), or none for a bind mount
device  the source: a path, host:/path or a block device; any word for a tmpfs
o       mount options, separated by commas; `bind` or `rbind` mounts the directory `device`
"""

import posixpath
import re

import msgspec

from common.errors import Invalid, NotSupported
from worker.runtime import mount_options

_TYPE = re.compile(r"^[a-z0-9][a-z0-9._-]{0,30}\Z")
_LONGEST = 255  # maximum length of a mount option in bytes, in the kernel
_REMOTE = ("nfs", "nfs4", "cifs", "smb3", "ceph")
# These options only ask for the default behaviour, so bind mounts ignore them.
_USUAL = ("async", "nolazytime", "nomand")
ADDRESS = "addr"
_SMB = ("cifs", "smb3")
_WORD = re.compile(r"[^,]+")
_SMB_WORD = re.compile(r"pass(?:word2?)?=(?:[^,]|,,)*|[^,]+")  # a password's commas are doubled


class MountSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The source of a mount; it is a bind mount if `type` is "bind"."""

    type: str
    device: str
    attributes: int = 0  # attributes of the mount (MOUNT_ATTR_…)
    recursive: bool = False
    # Options for the file system, as names and values.
    data: tuple[tuple[str, str | None], ...] = ()

    @property
    def is_remote(self) -> bool:
        """Whether the file system is on another machine, so that mounting may take long."""
        return self.type in _REMOTE

    @property
    def is_stored_locally(self) -> bool:
        """Whether the files are on this machine, and remain there after the unmount."""
        return not self.is_remote and self.type != "tmpfs"

    @property
    def is_quick_to_mount(self) -> bool:
        """Whether mounting is fast. For a bind mount, check first that the directory answers."""
        return self.type in ("bind", "tmpfs")

    @property
    def server_address(self) -> str:
        """The server's name or address in `addr`, or else in //SERVER/share; "" if it has none."""
        data = dict(self.data)
        if self.type in _SMB and not {ADDRESS, "ip"} & set(data):
            return re.split(r"[/\\]", self.device.lstrip("/\\"))[0]
        return (data.get(ADDRESS) or "") if self.is_remote else ""


def parse_mount_spec(options: dict[str, str]) -> MountSpec | None:
    """Return the mount that `options` describe; None without options.

    Raises Invalid, NotSupported.
    """
    if "size" in options:
        raise NotSupported(
            "volume option 'size' needs project quotas, which Shoal does not support; for a volume "
            "in memory, give type=tmpfs, device=tmpfs and o=size=…"
        )
    if unknown := sorted(set(options) - {"type", "o", "device"}):
        raise Invalid(f"invalid option: {unknown[0]!r}: local volumes have type, o and device")
    if not options:
        return None
    for name in ("type", "device"):
        if not options.get(name):
            raise Invalid(f"missing required option: {name!r}: a volume with options needs it")
    for name, value in options.items():
        if "\0" in value or "\n" in value:
            raise Invalid(f"volume option {name!r}: {value!r} has more than one line")
    pattern = _SMB_WORD if options["type"] in _SMB else _WORD
    words = [word.replace(",,", ",") for word in pattern.findall(options.get("o", ""))]
    if {"bind", "rbind"} & set(words):
        return _bind(options["device"], words)
    return _filesystem(options["type"], options["device"], words)


def _bind(device: str, words: list[str]) -> MountSpec:
    if not device.startswith("/"):
        raise Invalid(f"volume option 'device': {device!r} of a bind must be an absolute path")
    attributes, rest = mount_options.split(words)
    rest = [word for word in rest if word not in ("bind", "rbind", *_USUAL)]
    if rest:
        raise Invalid(f"volume option 'o': a bind has no option {rest[0]!r}")
    return MountSpec(
        type="bind",
        device=posixpath.normpath(device),
        attributes=attributes,
        recursive="rbind" in words,
    )


def _filesystem(kind: str, device: str, words: list[str]) -> MountSpec:
    if kind == "none":
        raise Invalid("volume option 'type': none needs o=bind, to mount the directory 'device'")
    if not _TYPE.match(kind):
        raise Invalid(f"volume option 'type': {kind!r} is not the name of a file system")
    attributes, rest = mount_options.split(words)
    pairs = [word.partition("=") for word in rest]
    data = [(name, value if equals else None) for name, equals, value in pairs]
    if "ro" in words:
        # Without the option `ro`, the kernel does not mount a read-only device.
        data.append(("ro", None))
    for text in (device, *rest):
        if len(text.encode()) > _LONGEST:
            raise Invalid(f"volume option {text[:40]!r}… is longer than {_LONGEST} bytes")
    return MountSpec(type=kind, device=device, attributes=attributes, data=tuple(data))


def with_server_address(wanted: MountSpec, address: str) -> MountSpec:
    """Return `wanted` with the IP address of its server. The kernel does not resolve names."""
    data = (*(pair for pair in wanted.data if pair[0] != ADDRESS), (ADDRESS, address))
    return msgspec.structs.replace(wanted, data=data)
