"""Takes single steps of a container's start, in a child with its own mount namespace."""

import ctypes
import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from worker.runtime import capabilities, cgroups, oci_plan, secure_join, user_lookup
from worker.runtime import syscalls as sc
from worker.runtime.init import container_init, mounts, process_setup
from worker.runtime.oci import bundle

pytestmark = pytest.mark.root
PLAN = oci_plan.plan_container(bundle.convert_config(bundle.example_config(), "/bundle", "one", ""))


def in_child(steps: Callable[[], object]) -> str:
    """Return the result or the error of `steps`, as text."""
    ours, theirs = os.pipe()

    def body() -> None:
        sc.unshare(sc.CLONE_NEWNS)
        sc.make_private("/")
        os.write(theirs, str(steps()).encode())

    if not (pid := os.fork()):
        container_init.run_child(theirs, body)
    os.close(theirs)
    os.waitpid(pid, 0)
    with open(ours) as file:
        return file.read()


@pytest.mark.parametrize("name", ["", "memory"], ids=["v2", "v1"])
def test_a_mount_over_the_containers_cgroup_stays_in_the_container(
    tmp_path: Path, name: str
) -> None:
    def steps() -> list[str]:
        top = os.open(tmp_path, secure_join.DIRECTORY)
        tree = mounts.create_filesystem("tmpfs", (), 0)
        mounts.attach_mount(tree, top, "/cgroups")
        sc.set_propagation(tree, sc.MS_SHARED)  # as systemd does
        own = tmp_path / "cgroups/own"
        (own / "content").mkdir(parents=True)
        bind = {"source": str(own.parent), "options": ["rbind"]}
        over = oci_plan.plan_mount(bind | {"destination": f"/sys/fs/cgroup/{name}"})
        plan = PLAN._replace(mounts=(PLAN.mounts[-1], over))
        opened = mounts.clone_cgroup_mounts(plan, [(str(own), name)])
        mounts.mount_all(
            plan, top, mounts.MountSources(mounts.clone_bind_mounts(plan), opened, {}), 0, -1
        )
        return os.listdir(own)

    assert in_child(steps) == "['content']"


def test_the_null_device_keeps_its_owner_if_the_container_has_none(tmp_path: Path) -> None:
    def steps() -> int:
        os.mknod(tmp_path / "null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
        for fd in range(3):
            os.dup2(os.open(tmp_path / "null", os.O_RDWR), fd)
        os.chroot(tmp_path)
        process_setup.chown_stdio(1000)
        return os.fstat(0).st_uid

    assert in_child(steps) == "0"


def test_a_working_directory_can_be_closed_to_root(tmp_path: Path) -> None:
    """NFS servers treat root like this."""
    (tmp_path / "own").mkdir(0o700)
    os.chown(tmp_path / "own", 1000, 1000)
    (tmp_path / "program").touch(0o755)
    tmp_path.chmod(0o755)

    def steps() -> str:
        left = capabilities.permitted_mask() & ~capabilities.to_bitmask(
            ["CAP_DAC_OVERRIDE", "CAP_DAC_READ_SEARCH"]
        )
        sc.set_capabilities(left, left, 0)
        child = container_init.ForkedChild(cgroups.detect())
        os.chroot(tmp_path)
        process = PLAN.process._replace(args=("/program",), tty=True)
        child._prepare(process, user_lookup.ResolvedUser(1000, 1000, (), "/"), "/own", b"", -1)
        return os.getcwd()

    assert in_child(steps) == "/own"


def test_a_process_that_has_dropped_its_capabilities_is_not_dumpable() -> None:
    def steps() -> int:
        process = PLAN.process._replace(tty=True)
        child = container_init.ForkedChild(cgroups.detect())
        child._prepare(process, user_lookup.ResolvedUser(0, 0, (), "/"), "/", b"", -1)
        return ctypes.CDLL(None).prctl(3, 0, 0, 0, 0)  # PR_GET_DUMPABLE

    assert in_child(steps) == "0"
