"""Tests `shoal-runtime` with the arguments of containerd, podman and CRI-O."""

import os
from typing import Any

import pytest

from worker.runtime import oci_plan
from worker.runtime.oci import activation, bundle
from worker.runtime.oci.processes import filter_ps_rows

TABLE = """UID          PID    PPID  C STIME TTY          TIME CMD
root          12       1  0 07:00 ?        00:00:00 sh 34
root          34      12  0 07:00 ?        00:00:00 sleep 12
"""


def test_ps_output_is_reduced_to_the_containers_processes() -> None:
    assert [row.split()[:2] for row in filter_ps_rows(TABLE, [34, 5])] == [
        ["UID", "PID"],
        ["root", "34"],
    ]
    with pytest.raises(ValueError, match="no column PID"):
        filter_ps_rows("CMD\nsh", [1])


@pytest.mark.parametrize(
    ("pid", "given", "count"),
    [("", "1", 0), ("own", "2", 2), ("1", "2", 0), ("own", "-1", 0), ("own", "", 0)],
)
def test_systemd_sockets_are_used_only_by_the_process_in_listen_pid(
    monkeypatch: pytest.MonkeyPatch, pid: str, given: str, count: int
) -> None:
    monkeypatch.setenv("LISTEN_PID", str(os.getpid()) if pid == "own" else pid)
    monkeypatch.setenv("LISTEN_FDS", given)
    assert activation.listen_fd_count() == count
    assert activation.listen_environment(count) == (
        ["LISTEN_FDS=2", "LISTEN_PID=1"] if count else []
    )


def test_a_tmpfs_accepts_the_option_tmpcopyup() -> None:
    entry = {"destination": "/run", "type": "tmpfs", "options": ["nosuid", "tmpcopyup", "size=1m"]}
    found = oci_plan.plan_mount(entry)
    assert (found.copies_up, found.data) == (True, (("size", "1m"),))


@pytest.mark.parametrize(("given", "umask"), [(None, 0o022), (0, 0), (0o077, 0o077)])
def test_the_umask_defaults_to_022_and_is_validated(given: int | None, umask: int) -> None:
    assert oci_plan.plan_process({"args": ["x"], "user": {"umask": given}}, {}).umask == umask
    with pytest.raises(oci_plan.PlanError, match="umask = 512"):
        oci_plan.plan_process({"args": ["x"], "user": {"umask": 512}}, {})


@pytest.mark.parametrize(
    ("member", "value", "remedy"),
    [
        ("mountLabel", "system_u:object_r:x", "label=disable"),
        ("cgroupsPath", "a.slice:crio:b", "cgroupfs"),
        ("resources", {"hugepageLimits": [{"pageSize": "2MB", "limit": 0}]}, "huge pages"),
    ],
)
def test_an_unsupported_option_is_refused_with_a_remedy(
    member: str, value: Any, remedy: str
) -> None:
    config = bundle.example_config()
    config["linux"][member] = value
    with pytest.raises(oci_plan.PlanError, match=remedy):
        bundle.convert_config(config, "/b", "a", "/f")


@pytest.mark.parametrize(
    ("identity", "remedy"),
    [("a/b", "use letters"), (".a", r"no \. at the start"), ("é" * 128, "at most 255 bytes")],
)
def test_an_invalid_container_id_is_refused_with_a_remedy(identity: str, remedy: str) -> None:
    assert bundle.check_id("a" * 255) == "a" * 255
    with pytest.raises(oci_plan.PlanError, match=remedy):
        bundle.check_id(identity)


def test_the_listed_mount_options_are_accepted() -> None:
    listed = set(bundle.features()["mountOptions"])
    assert {"ro", "rslave", "shared", "silent"} <= listed
    for option in listed - {"tmpcopyup"}:
        oci_plan.plan_mount({"destination": "/d", "source": "/s", "options": ["bind", option]})
