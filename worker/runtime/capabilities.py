"""Names and bits of Linux capabilities, and the sets that Docker gives to containers."""

_NAMES = (
    "CAP_CHOWN CAP_DAC_OVERRIDE CAP_DAC_READ_SEARCH CAP_FOWNER CAP_FSETID CAP_KILL CAP_SETGID "
    "CAP_SETUID CAP_SETPCAP CAP_LINUX_IMMUTABLE CAP_NET_BIND_SERVICE CAP_NET_BROADCAST "
    "CAP_NET_ADMIN CAP_NET_RAW CAP_IPC_LOCK CAP_IPC_OWNER CAP_SYS_MODULE CAP_SYS_RAWIO "
    "CAP_SYS_CHROOT CAP_SYS_PTRACE CAP_SYS_PACCT CAP_SYS_ADMIN CAP_SYS_BOOT CAP_SYS_NICE "
    "CAP_SYS_RESOURCE CAP_SYS_TIME CAP_SYS_TTY_CONFIG CAP_MKNOD CAP_LEASE CAP_AUDIT_WRITE "
    "CAP_AUDIT_CONTROL CAP_SETFCAP CAP_MAC_OVERRIDE CAP_MAC_ADMIN CAP_SYSLOG CAP_WAKE_ALARM "
    "CAP_BLOCK_SUSPEND CAP_AUDIT_READ CAP_PERFMON CAP_BPF CAP_CHECKPOINT_RESTORE"
)
NAMES = tuple(_NAMES.split())  # the index of a name is the number of the capability's bit
_BITS = {name: bit for bit, name in enumerate(NAMES)}

DEFAULT = (
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FSETID",
    "CAP_FOWNER",
    "CAP_MKNOD",
    "CAP_NET_RAW",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETFCAP",
    "CAP_SETPCAP",
    "CAP_NET_BIND_SERVICE",
    "CAP_SYS_CHROOT",
    "CAP_KILL",
    "CAP_AUDIT_WRITE",
)


def full_name(name: str) -> str:
    """Return the full name of a capability: `net_admin` means CAP_NET_ADMIN. Raises ValueError."""
    upper = name.upper()
    full = upper if upper.startswith("CAP_") else f"CAP_{upper}"
    if full not in _BITS:
        raise ValueError(f"unknown capability {name!r}")
    return full


def container_capabilities(
    add: tuple[str, ...], drop: tuple[str, ...], privileged: bool = False
) -> list[str]:
    """Return the capabilities of a container: the default ones without `drop`, and those in `add`.

    A privileged container has all capabilities by default. The name "ALL" stands for all
    capabilities. As with Docker, a name in both lists is added, but `add` with "ALL" adds only what
    `drop` does not name. Raises ValueError for an unknown name.
    """
    added = {full_name(name) for name in add if name.upper() != "ALL"}
    dropped = {full_name(name) for name in drop if name.upper() != "ALL"}
    if any(name.upper() == "ALL" for name in add):
        names = set(NAMES) - dropped
    elif any(name.upper() == "ALL" for name in drop):
        names = added
    else:
        names = set(NAMES if privileged else DEFAULT) - dropped | added
    return sorted(names, key=_BITS.__getitem__)


def to_bitmask(names: "list[str] | tuple[str, ...]") -> int:
    """Return the bit mask that the kernel uses for these capabilities."""
    return sum(1 << _BITS[name] for name in set(names))


def permitted_mask() -> int:
    """Return the bit mask of the capabilities that this process can pass on: its permitted set."""
    with open("/proc/self/status") as file:
        return next(int(line.split()[1], 16) for line in file if line.startswith("CapPrm:"))
