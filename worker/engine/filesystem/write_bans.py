"""Starts a container with some of its mounts read-only, and makes them writable while it runs.

The kernel refuses the opposite change as long as a file is open for writing.
"""

import contextlib
import json
import os
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Any

from common.asyncio_tasks import run_in_own_thread
from worker.engine.filesystem import rootfs
from worker.engine.model.container import Container, MountPoint
from worker.runtime import secure_join
from worker.runtime import syscalls as sc
from worker.runtime.oci_plan import PREFIX

ROOT = "/"
_ALWAYS_WRITABLE = ("/tmp", "/var/tmp", "/var/cache", "/run")


class WriteBans:
    """`paths_of` returns the mount points, or ROOT, that a container gets read-only at a start."""

    def __init__(self) -> None:
        self.paths_of: Callable[[Container], Collection[str]] = lambda _: ()

    def apply(self, container: Container, configuration: dict[str, Any]) -> None:
        """Change the OCI configuration with which `container` is about to start."""
        paths = self.paths_of(container)
        for mount in configuration["mounts"] if paths else ():
            if mount["destination"] in paths:
                mount["options"] = [*mount["options"], "ro"]
        if ROOT in paths and not container.host_config.readonly_rootfs:
            configuration["root"]["readonly"] = True
            configuration["annotations"][f"{PREFIX}writable"] = json.dumps(_ALWAYS_WRITABLE)

    async def lift(self, container: Container, paths: Collection[str]) -> None:
        """Make `paths` writable, unless the container's settings forbid it. Raises OSError."""
        mounts = [m for m in container.record.mounts if m.destination in paths and not m.read_only]
        has_root = ROOT in paths and not container.host_config.readonly_rootfs
        async with container.lock:  # a start that is under way may have got the ban
            if container.has_process:
                with contextlib.suppress(ProcessLookupError):
                    await run_in_own_thread(partial(_make_writable, container, mounts, has_root))


def _make_writable(container: Container, mounts: list[MountPoint], has_root: bool) -> None:
    """Call this in a thread that ends afterwards, because it enters the container's namespace."""
    sources = {m.destination: os.stat(Path(m.source, m.subpath)) for m in mounts}
    with contextlib.ExitStack() as opened:
        opened.enter_context(rootfs.open_running_root(container.pid, container.id))
        namespace = os.open(f"/proc/{container.pid}/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)
        opened.callback(os.close, namespace)
        sc.unshare(sc.CLONE_FS)
        sc.setns(namespace, sc.CLONE_NEWNS)
        root = os.open(ROOT, secure_join.DIRECTORY)  # of the namespace, which no chroot changes
        opened.callback(os.close, root)
        if has_root:
            sc.mount_setattr(root, 0, clear=sc.MOUNT_ATTR_RDONLY)
        for path, source in sources.items():
            mount = sc.openat2(root, path, os.O_PATH, secure_join.INSIDE)
            opened.callback(os.close, mount)
            # The container may have turned the path to a mount that has to stay read-only.
            if os.path.samestat(os.fstat(mount), source):
                sc.mount_setattr(mount, 0, clear=sc.MOUNT_ATTR_RDONLY)
