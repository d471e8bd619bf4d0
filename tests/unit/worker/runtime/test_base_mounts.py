"""Tests the preparations for the next container's start, before this container is known."""

import os
from types import SimpleNamespace
from typing import Any

import pytest

from worker.runtime import syscalls as sc
from worker.runtime.init import prefork
from worker.runtime.init.clone_vm import clone_sharing_memory
from worker.runtime.init.container_init import ChildFds, StartContext
from worker.runtime.init.prefork import Prefork, pack, unpack
from worker.runtime.oci_plan import plan
from worker.runtime.plan import Plan, base_of
from worker.runtime.reactor import Reactor

PROC = {"destination": "/proc", "type": "proc"}
DEV = {"destination": "/dev", "type": "tmpfs"}
SHM = {"destination": "/dev/shm", "type": "tmpfs", "options": ["size=1k"]}
SYS = {"destination": "/sys", "type": "sysfs"}
OVER_PROC = {"destination": "/proc/bus", "type": "bind", "source": "/s"}
MINE = {"destination": "/dev/shm", "type": "bind", "source": "/s", "options": ["bind"]}
PTS = {"destination": "/dev/pts", "type": "devpts"}


def make_plan(*mounts: dict[str, Any], namespaces: tuple[dict[str, str], ...] = ()) -> Plan:
    return plan(
        {
            "root": {"path": "/r"},
            "process": {"args": ["a"]},
            "mounts": list(mounts),
            "linux": {
                "namespaces": [{"type": "mount"}, *namespaces],
                "cgroupsPath": "/p/c",
                "maskedPaths": ["/proc/keys", "/sys/firmware"],
                "readonlyPaths": ["/proc/sys"],
            },
        }
    )


@pytest.mark.parametrize(
    ("mounts", "count"),
    [
        ((PROC, DEV, SHM, SYS), 3),
        ((PROC, SHM, DEV), 1),  # a prepared SHM would be hidden by the later DEV
        ((PROC, DEV, MINE, PTS), 2),  # mounts are prepared only in their original order
        ((DEV, DEV, PROC), 1),
        ((SYS, PROC, DEV), 0),
        ((), 0),
    ],
)
def test_leading_proc_and_dev_mounts_can_be_prepared_early(
    mounts: tuple[dict[str, Any], ...], count: int
) -> None:
    steps = make_plan(*mounts)
    assert base_of(steps).mounts == steps.mounts[:count]


@pytest.mark.parametrize(
    ("mounts", "early"),
    [((PROC, DEV), True), ((PROC,), False), ((PROC, DEV, OVER_PROC), False)],
)
def test_proc_paths_are_masked_early_only_after_all_mounts_below_proc(
    mounts: tuple[dict[str, Any], ...], early: bool
) -> None:
    found = base_of(make_plan(*mounts))
    assert found.masked == (("/proc/keys",) if early else ())
    assert found.read_only == (("/proc/sys",) if early else ())


def test_base_mounts_depend_on_the_pid_but_not_the_network_namespace() -> None:
    network = {"type": "network", "path": "/netns/a"}
    processes = {"type": "pid", "path": "/proc/7/ns/pid"}
    assert base_of(make_plan(PROC, namespaces=(network,))) == base_of(make_plan(PROC))
    assert base_of(make_plan(PROC, namespaces=(processes,))).joins[0].kind == sc.CLONE_NEWPID


def test_a_start_context_gets_new_descriptors_in_another_process() -> None:
    steps = make_plan(PROC, DEV)
    held = ChildFds(9, 4, 5, 6, -1, -1, 7, -1)
    context = StartContext(steps, base_of(steps), b"filter", held, True)
    data, fds = pack(context)
    assert fds == [9, 4, 5, 6, 7]
    assert unpack(data, [20, 21, 22, 23, 24]) == context._replace(
        held=ChildFds(20, 21, 22, 23, -1, -1, 24, -1)
    )


@pytest.mark.timeout(20)
def test_a_prepared_process_that_has_died_is_not_used_for_a_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def die(_: int) -> None:
        clone_sharing_memory(0)
        os._exit(1)

    def unexpected() -> None:
        raise AssertionError("the container is not started in it")

    monkeypatch.setattr(prefork, "clone_sharing_memory", die)
    machine = os.open("/dev/null", os.O_RDONLY | os.O_CLOEXEC)
    children: Any = SimpleNamespace(machine=machine)
    pool, reactor = Prefork(children), Reactor()
    first, other = (
        StartContext(steps, base_of(steps), b"", ChildFds(*[-1] * 8), True)
        for steps in (make_plan(PROC, DEV), make_plan())
    )
    assert pool.take(first, unexpected) is None
    pool.replenish(reactor)
    assert pool.take(other, unexpected) is None
    # ends the process that lends its memory, and prepares none for a start like `other`
    pool.replenish(reactor)

    def stop() -> None:
        reactor.running = False

    reactor.run(stop)
    os.close(pool._end)
    os.close(machine)


def test_a_discarded_child_that_is_already_reaped_does_not_end_the_shim() -> None:
    pid = os.fork()
    if pid == 0:
        os._exit(0)
    pidfd = os.pidfd_open(pid)
    os.waitpid(pid, 0)
    reactor = Reactor()
    prefork._end(pidfd, reactor)
    reactor.run(lambda: setattr(reactor, "running", False))
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(pidfd)
