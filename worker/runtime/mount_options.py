"""Parses the mount options that every file system has. Does no I/O.

They are described in mount(8), FILESYSTEM-INDEPENDENT MOUNT OPTIONS. For the kernel, some of
them are attributes of the mount. Some have a meaning only in /etc/fstab. Others, such as sync or
lazytime, are passed to the kernel like the options of a certain file system.
"""

from collections.abc import Iterable

from worker.runtime import syscalls as sc

# A mount can have only one of these attributes.
_ATIME = sc.MOUNT_ATTR_NOATIME | sc.MOUNT_ATTR_STRICTATIME
_SAFE = sc.MOUNT_ATTR_NOSUID | sc.MOUNT_ATTR_NODEV
# Option -> (attributes to set, attributes to clear). No option clears ro, nosuid, nodev or noexec,
# because the engine sets these attributes for some mounts.
_ATTRIBUTES = {
    "ro": (sc.MOUNT_ATTR_RDONLY, 0),
    "nosuid": (sc.MOUNT_ATTR_NOSUID, 0),
    "nodev": (sc.MOUNT_ATTR_NODEV, 0),
    "noexec": (sc.MOUNT_ATTR_NOEXEC, 0),
    "nosymfollow": (sc.MOUNT_ATTR_NOSYMFOLLOW, 0),
    "symfollow": (0, sc.MOUNT_ATTR_NOSYMFOLLOW),
    "nodiratime": (sc.MOUNT_ATTR_NODIRATIME, 0),
    "diratime": (0, sc.MOUNT_ATTR_NODIRATIME),
    "noatime": (sc.MOUNT_ATTR_NOATIME, _ATIME),
    "atime": (0, sc.MOUNT_ATTR_NOATIME),
    "strictatime": (sc.MOUNT_ATTR_STRICTATIME, _ATIME),
    "nostrictatime": (0, sc.MOUNT_ATTR_STRICTATIME),
    "relatime": (0, _ATIME),
}
# Attributes that options of /etc/fstab imply, unless a later option clears them.
_IMPLIED = {
    "user": _SAFE | sc.MOUNT_ATTR_NOEXEC,
    "users": _SAFE | sc.MOUNT_ATTR_NOEXEC,
    "owner": _SAFE,
    "group": _SAFE,
}
_TAKEN_BACK = {
    "suid": sc.MOUNT_ATTR_NOSUID,
    "dev": sc.MOUNT_ATTR_NODEV,
    "exec": sc.MOUNT_ATTR_NOEXEC,
}
_WITHOUT_EFFECT = {
    "defaults", "rw", "norelatime", "auto", "noauto", "nofail", "_netdev", "nouser", "nousers",
    "noowner", "nogroup", "silent", "loud", "noiversion",
}  # fmt: skip
# Option -> (flag for mount(2), whether it also applies to the mounts below)
PROPAGATION = {
    "private": (sc.MS_PRIVATE, False),
    "rprivate": (sc.MS_PRIVATE, True),
    "slave": (sc.MS_SLAVE, False),
    "rslave": (sc.MS_SLAVE, True),
    "shared": (sc.MS_SHARED, False),
    "rshared": (sc.MS_SHARED, True),
}
_COMMENTS = ("x-", "X-", "comment=")


def supported_options() -> list[str]:
    """Return the mount options that the runtime lists among its features."""
    more = {"bind", "rbind", "tmpcopyup", "defaults", "rw", "norelatime", "noiversion", "silent",
            "loud"}  # fmt: skip
    return sorted({*_ATTRIBUTES, *_TAKEN_BACK, *PROPAGATION, *more})


def split(options: Iterable[str]) -> tuple[int, list[str]]:
    """Return the attributes of the mount (MOUNT_ATTR_…), and the other options.

    Options cannot undo an earlier ro, nosuid, nodev or noexec. If other options contradict each
    other, the later one applies.
    """
    attributes, implied, rest = 0, 0, []
    for option in options:
        if option in _ATTRIBUTES:
            added, cleared = _ATTRIBUTES[option]
            attributes = attributes & ~cleared | added
        elif option in _IMPLIED:
            implied |= _IMPLIED[option]
        elif option in _TAKEN_BACK:
            implied &= ~_TAKEN_BACK[option]
        elif option not in _WITHOUT_EFFECT and not option.startswith(_COMMENTS):
            rest.append(option)
    return attributes | implied, rest
