"""Tests mounts, copied tmpfs content and cgroups on the real kernel."""

import contextlib
import os
import signal
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from common import linux_calls
from worker.runtime import cgroups, mount_options, oci_plan, secure_join
from worker.runtime import syscalls as sc
from worker.runtime.cgroups import base, v1
from worker.runtime.cgroups.devices import DENY_ALL, USUAL
from worker.runtime.init import container_init, mounts
from worker.runtime.init.launcher import Launcher
from worker.volumes.populate_from_image import copy_up

pytestmark = pytest.mark.root
GROUP = f"shoal-kernel-{os.getpid()}"


@pytest.fixture
def root(tmp_path: Path) -> Iterator[tuple[int, Path]]:
    """Create a root file system with links that lead out of it, next to an empty directory."""
    inner, outside = tmp_path / "root", tmp_path / "outside"
    inner.mkdir()
    outside.mkdir()
    (inner / "abs").symlink_to(outside)
    (inner / "rel").symlink_to("../outside")
    (inner / "loop").symlink_to("loop")
    (inner / "proc").symlink_to("abs")
    fd = os.open(inner, os.O_PATH | os.O_DIRECTORY)
    yield fd, outside
    os.close(fd)
    assert list(outside.iterdir()) == []


def test_a_path_is_found_while_directories_are_renamed(tmp_path: Path) -> None:
    """The kernel then returns an error that asks the caller to try again."""
    directory = os.open(tmp_path, os.O_PATH)
    one, other = tmp_path / "one", tmp_path / "other"
    one.mkdir()
    (tmp_path / "root").mkdir()
    renamer = os.fork()
    if not renamer:
        while os.getppid() != 1:
            one.rename(other)
            other.rename(one)
    try:
        for _ in range(5000):
            os.close(sc.openat2(directory, "root/../root/../root", os.O_PATH, secure_join.INSIDE))
    finally:
        os.kill(renamer, signal.SIGKILL)
        os.waitpid(renamer, 0)
        os.close(directory)


@pytest.mark.parametrize("path", ["/abs/new", "/rel/new", "/rel/a/b/c", "/../../outside/x", "/abs"])
@pytest.mark.parametrize("directory", [True, False])
def test_mount_targets_are_always_inside_the_root_directory(
    root: tuple[int, Path], path: str, directory: bool
) -> None:
    with contextlib.suppress(NotADirectoryError, IsADirectoryError):
        fd = secure_join.open_target(root[0], path, directory)
        assert stat.S_ISDIR(os.fstat(fd).st_mode) is directory or path == "/abs"
        os.close(fd)


@pytest.mark.parametrize("directory", [True, False])
def test_a_missing_mount_target_is_created(
    root: tuple[int, Path], tmp_path: Path, directory: bool
) -> None:
    (tmp_path / "root/etc").mkdir()
    (tmp_path / "root/etc/dangling").symlink_to("made")
    for path, made in (("/etc/hosts", "hosts"), ("/etc/dangling", "made")):
        fd = secure_join.open_target(root[0], path, directory)
        assert os.readlink(f"/proc/self/fd/{fd}") == f"{tmp_path}/root/etc/{made}"
        assert os.fstat(fd).st_mode == (stat.S_IFDIR | 0o755 if directory else stat.S_IFREG | 0o644)
        os.close(fd)


def test_a_loop_of_links_and_a_linked_proc_directory_are_refused(root: tuple[int, Path]) -> None:
    with pytest.raises(OSError, match="symbolic link"):
        secure_join.open_target(root[0], "/loop/x", True)
    with pytest.raises(OSError, match="symbolic link"):
        secure_join.open_target(root[0], "/proc", True)


def test_links_to_proc_self_root_are_refused(tmp_path: Path) -> None:
    (tmp_path / "x").symlink_to("/proc/self/root")
    fd = os.open("/", os.O_PATH | os.O_DIRECTORY)
    try:
        with pytest.raises(OSError, match="symbolic link"):
            secure_join.open_target(fd, f"{tmp_path}/x/tmp", True)
    finally:
        os.close(fd)


def test_a_new_volume_gets_the_images_files_but_no_devices(tmp_path: Path) -> None:
    lower, upper, volume = tmp_path / "lower", tmp_path / "upper", tmp_path / "volume"
    for directory in (lower / "data/sub", upper / "data", volume):
        directory.mkdir(parents=True)
    (lower / "data/sub/file").write_text("below")
    (lower / "data/gone").write_text("removed by the layer above")
    os.mknod(upper / "data/gone", stat.S_IFCHR, 0)  # this whiteout marks the file as removed
    (upper / "data/link").symlink_to("/etc/passwd")
    os.mknod(upper / "data/disk", stat.S_IFBLK | 0o666, os.makedev(254, 0))
    (upper / "data/top").write_text("above")
    os.chown(upper / "data/top", 5, 6)
    os.chmod(upper / "data/top", 0o4750)
    assert copy_up((upper, lower), "/data", volume)
    assert sorted(os.listdir(volume)) == ["link", "sub", "top"]
    assert (volume / "sub/file").read_text() == "below"
    assert os.readlink(volume / "link") == "/etc/passwd"
    info = (volume / "top").stat()
    assert (info.st_uid, info.st_gid, stat.S_IMODE(info.st_mode)) == (5, 6, 0o4750)
    # nothing is copied, because the volume is not empty any more
    assert not copy_up((upper, lower), "/data", volume)
    assert not copy_up((upper, lower), "/missing", tmp_path / "upper/data/..")
    mounts = Path("/proc/self/mounts").read_text().splitlines()
    assert [line for line in mounts if str(tmp_path) in line] == []


def test_a_link_as_volume_path_stays_in_the_image(tmp_path: Path) -> None:
    lower, volume = tmp_path / "lower", tmp_path / "volume"
    (lower / "etc").mkdir(parents=True)
    (lower / "etc/mine").touch()
    volume.mkdir()
    (lower / "data").symlink_to("/etc")
    assert copy_up((lower,), "/data", volume)
    assert os.listdir(volume) == ["mine"]


@pytest.mark.parametrize(
    ("options", "flag"),
    [
        ("noatime,nodiratime", os.ST_NOATIME | os.ST_NODIRATIME),
        ("noatime,relatime,diratime,norelatime", os.ST_RELATIME),
        ("async,lazytime,nolazytime,nofail,x-a=b", 0),
        ("sync,dirsync", os.ST_SYNCHRONOUS),
        ("users", os.ST_NOEXEC | os.ST_NODEV | os.ST_NOSUID),
    ],
)
def test_mount_options_of_all_file_systems_are_set(options: str, flag: int) -> None:
    attributes, rest = mount_options.split(options.split(","))
    mount = mounts.create_filesystem("tmpfs", tuple((name, None) for name in rest), attributes)
    assert os.fstatvfs(mount).f_flag & flag == flag
    os.close(mount)


def spawn(hierarchy: cgroups.Hierarchy, path: str) -> tuple[int, int]:
    """Start a process that waits in the cgroup."""
    into = hierarchy.clone_into_cgroup_fd(path)
    pid = os.fork() if into < 0 else sc.clone3(0, into)[0]
    if pid == 0:
        try:
            if into < 0:
                hierarchy.join(path)
            while True:
                signal.pause()
        finally:
            os._exit(1)
    return pid, into


def hierarchies() -> list[cgroups.Hierarchy]:
    found: list[cgroups.Hierarchy] = [cgroups.detect()]
    if os.path.exists(f"{cgroups.ROOT}/unified/cgroup.controllers"):
        found.append(cgroups.CgroupV2(f"{cgroups.ROOT}/unified"))
    return found


@pytest.mark.parametrize("hierarchy", hierarchies(), ids=lambda h: f"v{h.version}")
def test_a_cgroup_can_be_joined_frozen_and_removed(hierarchy: cgroups.Hierarchy) -> None:
    path = f"{GROUP}/c1"
    hierarchy.create(path, {})
    pid = 0
    try:
        pid, into = spawn(hierarchy, path)
        while pid not in hierarchy.pids(path):
            os.sched_yield()
        hierarchy.freeze(path, True)
        assert hierarchy.remove(path) is False
        hierarchy.freeze(path, False)
        if into >= 0:
            os.close(into)
    finally:
        if pid:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        while not hierarchy.remove(path):
            os.sched_yield()
        hierarchy.remove_unused_parent(GROUP)
    assert hierarchy.remove(path)


@pytest.fixture
def nested() -> Iterator[tuple[cgroups.CgroupV2, str, int]]:
    """Create a cgroup like systemd does in a container, and return (hierarchy, path, pid).

    The container's first process is in a child cgroup, which can use a controller.
    """
    hierarchy = next((h for h in hierarchies() if isinstance(h, cgroups.CgroupV2)), None)
    if hierarchy is None:
        pytest.skip("no cgroup version 2 is mounted")
    path = f"{GROUP}/nested"
    hierarchy.create(path, {})
    pid, into = spawn(hierarchy, path)
    os.close(into)
    top, own = Path(hierarchy.bind_mount_sources("", whole=True)[0][0]), Path()
    name = (top / "cgroup.controllers").read_text().split()[0]
    lent = name not in (top / "cgroup.subtree_control").read_text().split()
    try:
        own = top / path
        (own / "init").mkdir()
        (own / "init/cgroup.procs").write_text(str(pid))
        for directory in (top, top / GROUP, own):
            (directory / "cgroup.subtree_control").write_text(f"+{name}")
        yield hierarchy, path, pid
    finally:
        hierarchy.kill(path)
        os.waitpid(pid, 0)
        while not hierarchy.remove(path):
            os.sched_yield()
        hierarchy.remove_unused_parent(GROUP)
        if lent:
            # another program may use the controller in the meantime
            with contextlib.suppress(OSError):
                (top / "cgroup.subtree_control").write_text(f"-{name}")


def test_exec_works_in_a_container_that_manages_its_own_cgroups(
    nested: tuple[cgroups.CgroupV2, str, int],
) -> None:
    hierarchy, path, container = nested
    assert hierarchy.pids(path) == [container]
    with pytest.raises(OSError, match="busy"):
        spawn(hierarchy, path)
    process = oci_plan.plan_process({"args": ["/bin/cat", "/proc/self/cgroup"]}, {})
    null, pidfd = os.open("/dev/null", os.O_RDWR), linux_calls.pidfd_open(container)
    output, written = os.pipe2(os.O_CLOEXEC)
    report, reported = os.pipe2(os.O_CLOEXEC)
    stdio = container_init.Stdio(null, written, null)
    pid, _ = Launcher(hierarchy).exec_in_container(process, pidfd, path, stdio, reported)
    for fd in (written, reported):
        os.close(fd)
    assert os.read(report, 4096) == b""
    assert f"0::/{path}/init\n" in os.read(output, 4096).decode()
    assert os.waitpid(pid, 0)[1] == 0
    for fd in (null, pidfd, output, report):
        os.close(fd)


def test_a_container_that_managed_its_own_cgroups_can_restart(
    nested: tuple[cgroups.CgroupV2, str, int],
) -> None:
    """The kernel may not have removed the old cgroup yet."""
    hierarchy, path, _ = nested
    hierarchy.create(path, {})
    pid, into = spawn(hierarchy, path)
    os.close(into)
    assert pid in hierarchy.pids(path)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def test_device_rules_can_be_set_in_a_cgroup_that_still_exists() -> None:
    """A container can restart although a process of its last run has not ended yet."""
    mount = mounts.create_filesystem("cgroup2", (), 0)
    hierarchy, path = cgroups.CgroupV2(f"/proc/self/fd/{mount}"), f"{GROUP}/again"
    if not hierarchy.can_filter_devices:
        pytest.skip("this kernel takes no eBPF programs for devices")
    try:
        for _ in range(2):
            hierarchy.create(path, {"devices": [DENY_ALL, *USUAL]})
    finally:
        assert hierarchy.remove(path)
        hierarchy.remove_unused_parent(GROUP)
        os.close(mount)


def test_memory_of_the_preparation_does_not_count_for_the_container() -> None:
    """Otherwise, this memory would keep the removed cgroup in the kernel."""
    hierarchy, path = cgroups.detect(), f"{GROUP}/c1"
    if hierarchy.version != 1:
        pytest.skip("cgroup version 2 has one cgroup for all that is counted")
    hierarchy.create(path, {})
    ready, go = os.pipe2(os.O_CLOEXEC), os.pipe2(os.O_CLOEXEC)
    pid = os.fork()
    if pid == 0:
        try:
            finish = hierarchy.join_deferring_memory(path)
            os.write(ready[1], b"1")
            os.read(go[0], 1)
            finish()
            os.write(ready[1], b"2")
            signal.pause()
        finally:
            os._exit(1)
    try:
        counted = Path(f"{cgroups.ROOT}/memory/{path}/cgroup.procs")
        os.read(ready[0], 1)
        assert hierarchy.pids(path) == [pid]
        assert counted.read_text() == ""
        os.write(go[1], b"1")
        os.read(ready[0], 1)
        assert counted.read_text() == f"{pid}\n"
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        for fd in (*ready, *go):
            os.close(fd)
        while not hierarchy.remove(path):
            os.sched_yield()
        hierarchy.remove_unused_parent(GROUP)


def create_as_released(hierarchy: cgroups.Hierarchy, path: str) -> None:
    """Create a container's cgroups of version 1 as the shims up to release 0.3.0 do."""
    hierarchy.create(path, {"devices": [DENY_ALL, *USUAL]})
    for controller in ("cpuset", "devices", "freezer"):
        own = Path(cgroups.ROOT, controller, path)
        if own.with_name("usual").exists():
            own.rmdir()
        else:
            own.rename(own.with_name("usual"))


def test_containers_that_share_a_cgroup_are_limited_separately() -> None:
    """After an upgrade, they are still joined, measured, limited, paused and removed."""
    hierarchy, pids = cgroups.detect(), dict[str, int]()
    if hierarchy.version != 1:
        pytest.skip("cgroup version 2 has one cgroup for each")
    freezer = f"{cgroups.ROOT}/freezer/{GROUP}"
    try:
        for path in (f"{GROUP}/a", f"{GROUP}/b"):
            create_as_released(hierarchy, path)
            pids[path] = spawn(hierarchy, path)[0]
        (one, first), (_, second) = pids.items()
        for controller in ("freezer", "devices"):
            members = f"{cgroups.ROOT}/{controller}/{GROUP}/usual"
            while set(base.list_pids(members)) != {first, second}:
                os.sched_yield()
        assert hierarchy.usage(one).pids == 1
        hierarchy.update(one, {"cpu": {"cpus": "0"}})
        assert os.sched_getaffinity(first) == {0}
        assert os.sched_getaffinity(second) == os.sched_getaffinity(0)
        hierarchy.freeze(one, False)  # thawing a container that is not frozen is no error
        hierarchy.freeze(one, True)
        assert Path(f"{freezer}/a/cgroup.procs").read_text() == f"{first}\n"
        for pid in pids.values():
            os.kill(pid, signal.SIGKILL)
        assert os.waitpid(second, 0)[0] == second
        # a frozen process ends only after it is thawed
        assert os.waitpid(first, os.WNOHANG)[0] == 0
        hierarchy.freeze(one, False)
        assert os.waitpid(first, 0)[0] == first
    finally:
        for path in pids:
            while not hierarchy.remove(path):
                os.sched_yield()
        hierarchy.remove_unused_parent(GROUP)
    with pytest.raises(FileNotFoundError):
        hierarchy.freeze(one, True)
    assert not os.path.exists(freezer)


def test_the_cgroup_of_a_container_that_ends_frozen_is_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hierarchy, path = cgroups.detect(), f"{GROUP}/c1"
    if hierarchy.version != 1:
        pytest.skip("cgroup version 2 makes none for it")
    create_as_released(hierarchy, path)

    def rmdir(directory: str) -> bool:
        with contextlib.suppress(FileNotFoundError):
            cgroups.detect().freeze(path, True)
        return base.rmdir(directory)

    with monkeypatch.context() as patch:
        patch.setattr(v1, "rmdir", rmdir)
        # The order of the controllers differs between machines, so sort them.
        patch.setattr(v1.CgroupV1, "_hierarchies", lambda _: sorted(os.listdir(cgroups.ROOT)))
        assert hierarchy.remove(path)
    assert not os.path.exists(f"{cgroups.ROOT}/freezer/{path}")
    hierarchy.remove_unused_parent(GROUP)


def test_a_new_volume_gets_the_images_hard_links_and_pipes(tmp_path: Path) -> None:
    data, volume = tmp_path / "lower/data", tmp_path / "volume"
    for directory in (data / "a", data / "b", tmp_path / "upper", volume):
        directory.mkdir(parents=True)
    (data / "a/file").write_text("once")
    os.link(data / "a/file", data / "b/file")
    os.mkfifo(data / "pipe")
    os.chown(data / "pipe", 5, 6)
    os.chmod(data / "pipe", 0o622)
    assert copy_up((tmp_path / "upper", data.parent), "/data", volume)
    assert (volume / "a/file").samefile(volume / "b/file")
    info = (volume / "pipe").stat()
    assert (info.st_uid, info.st_gid, info.st_mode) == (5, 6, stat.S_IFIFO | 0o622)
