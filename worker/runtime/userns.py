"""Creates user namespaces for containers, where root is an ordinary user of the machine.

The container's processes enter the user namespace at the end of the start. The container's other
namespaces belong to the machine's user namespace. So the container's capabilities apply only to its
own files and processes.

Images, upper directories and volumes (except those of the cluster) are mounted with mapped ids. So
their files have the same owners on the disk as without a user namespace.
"""

import contextlib
import os

from worker.runtime import syscalls as sc
from worker.runtime.plan import IdMapping, Ids

NO_SETUID_FIXUP = 4  # secure bit: keep the capabilities if the user for access to files changes


class UserNamespaces:
    """Creates one user namespace for each id mapping, and keeps it open for later containers."""

    def __init__(self) -> None:
        self._held: dict[IdMapping, int] = {}

    def get(self, mapping: IdMapping) -> int:
        """Return a descriptor of the user namespace for `mapping`; -1 for an empty mapping.

        Raises OSError.
        """
        if not mapping.uids:
            return -1
        if mapping not in self._held:
            self._held[mapping] = _make(mapping)
        return self._held[mapping]


def _make(mapping: IdMapping) -> int:
    waiting, ours = os.pipe()
    try:
        pid, pidfd = sc.clone3(sc.CLONE_NEWUSER)
    except OSError:
        os.close(ours)
        os.close(waiting)
        raise
    if pid == 0:
        with contextlib.suppress(BaseException):
            os.close(ours)
            os.read(waiting, 1)
        os._exit(0)
    try:
        for name, ids in (("uid_map", mapping.uids), ("gid_map", mapping.gids)):
            with open(f"/proc/{pid}/{name}", "w") as file:
                file.write("".join(f"{inside} {outside} {n}\n" for inside, outside, n in ids))
        return os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    finally:
        os.close(ours)
        os.close(waiting)
        os.close(pidfd)
        os.waitpid(pid, 0)


def to_host_id(ids: Ids, number: int) -> int:
    """Return the id on the machine for an id in the container. Does no I/O.

    Raises OSError if the id is not mapped.
    """
    for first, there, count in ids:
        if first <= number < first + count:
            return there + number - first
    if not ids:
        return number
    raise OSError(22, f"user or group id {number} is outside of the user namespace's range")


def act_as_container_root(mapping: IdMapping) -> None:
    """Let files that this process creates from now on belong to the container's root."""
    sc.prctl(sc.PR_SET_SECUREBITS, NO_SETUID_FIXUP)
    sc.set_fsuid_fsgid(to_host_id(mapping.uids, 0), to_host_id(mapping.gids, 0))
