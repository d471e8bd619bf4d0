"""Knows which sysctls belong to a namespace, so that a container can have its own values."""

_IPC = (
    "kernel.msgmax", "kernel.msgmnb", "kernel.msgmni", "kernel.sem", "kernel.shmall",
    "kernel.shmmax", "kernel.shmmni", "kernel.shm_rmid_forced",
)  # fmt: skip


def sysctl_namespace(name: str) -> str:
    """Return the type of the namespace that a sysctl belongs to; "" if it is the machine's."""
    if name.startswith("net."):
        return "network"
    if name.startswith("fs.mqueue.") or name in _IPC:
        return "ipc"
    return "uts" if name == "kernel.domainname" else ""
