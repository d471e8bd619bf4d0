"""Tests how an OCI configuration becomes steps, and how users and capabilities are read."""

from typing import Any

import pytest

from worker.runtime import capabilities, user_lookup
from worker.runtime import syscalls as sc
from worker.runtime.oci_plan import PlanError, parse_environment, plan_container, plan_mount

BASE: dict[str, Any] = {
    "root": {"path": "/r"},
    "process": {"args": ["a"]},
    "linux": {"namespaces": [{"type": "mount"}], "cgroupsPath": "/shoal//c1"},
}


def test_a_minimal_oci_configuration_gets_defaults() -> None:
    steps = plan_container(BASE)
    assert (steps.cgroup, steps.root, steps.process.cwd) == ("shoal/c1", "/r", "/")
    assert steps.namespaces == sc.CLONE_NEWNS
    assert steps.process.capabilities == (0, 0, 0, 0, 0)
    assert steps.process.identity.user == "0:0"


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"root": {}}, "root.path"),
        ({"process": {"args": []}}, "process.args"),
        ({"linux": {"namespaces": [{"type": "mount"}], "cgroupsPath": "a/../b"}}, "cgroupsPath"),
        ({"linux": {"namespaces": [{"type": "user"}], "cgroupsPath": "a"}}, "'user'"),
        ({"linux": {"namespaces": [{"type": "pid"}], "cgroupsPath": "a"}}, "mount namespace"),
        ({"mounts": [{"destination": "rel", "type": "tmpfs"}]}, "destination 'rel'"),
        (
            {"mounts": [{"destination": "/x", "options": ["bind", "size=1"]}]},
            "no option 'size'",
        ),
        (
            {"linux": {**BASE["linux"], "sysctl": {"net/../../x": "1"}}},
            "is not a sysctl",
        ),
        ({"process": {"args": ["x"], "capabilities": {"bounding": ["CAP_X"]}}}, "'CAP_X'"),
        ({"linux": {**BASE["linux"], "devices": [{"type": "c"}]}}, "missing.*'path'"),
        ({"root": "/r"}, "wrong type"),
    ],
)
def test_the_error_names_the_wrong_oci_field(change: dict[str, Any], field: str) -> None:
    with pytest.raises(PlanError, match=field):
        plan_container({**BASE, **change})


def test_oci_mount_options_become_attributes_and_data() -> None:
    entry = {"destination": "/d", "type": "tmpfs", "options": ["ro", "nosuid", "size=1k", "rw"]}
    found = plan_mount(entry)
    assert found.attributes == sc.MOUNT_ATTR_RDONLY | sc.MOUNT_ATTR_NOSUID
    assert found.data == (("size", "1k"),)
    bind = plan_mount({"destination": "/d", "source": "/s", "options": ["rbind", "rslave", "ro"]})
    assert (bind.kind, bind.recursive, bind.propagation) == ("bind", True, (sc.MS_SLAVE, True))


def test_the_last_value_of_an_environment_variable_is_used() -> None:
    assert parse_environment(["A=1", "B", "A=2=3", "=x"]) == {"A": "2=3"}


PASSWD = "root:x:0:0::/root:/bin/sh\napp:x:10:20::/srv:/bin/sh\nbroken\nx:y:z:1:::\n"
GROUP = "root:x:0:\nstaff:x:20:\nextra:x:30:app,other\nbad:x\n"


@pytest.mark.parametrize(
    ("user", "extra", "expected"),
    [
        ("", (), (0, 0, (0,), "/root")),
        ("app", (), (10, 20, (20, 30), "/srv")),
        ("10", ("staff",), (10, 20, (20, 30), "/srv")),
        ("app:extra", (), (10, 30, (30,), "/srv")),
        ("99", (), (99, 0, (0,), "/")),
        ("99:98", ("97", "97"), (99, 98, (98, 97), "/")),
    ],
)
def test_users_and_groups_are_looked_up_in_the_containers_files(
    user: str, extra: tuple[str, ...], expected: tuple[Any, ...]
) -> None:
    assert user_lookup.resolve(user, extra, PASSWD, GROUP) == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("u:x:5::name:/h:/sh", (5, 0, (0,), "/h")),
        ("u:x:5:none::/h:/sh", (5, 0, (0,), "/h")),
        ("u:x:5:6", (5, 6, (6,), "/")),
        ("u:x:5", (5, 0, (0,), "/")),
    ],
)
def test_a_passwd_line_without_group_or_home_gets_defaults(line: str, expected: Any) -> None:
    assert user_lookup.resolve("u", (), line, "") == expected


def test_a_numeric_user_or_group_is_an_id_even_if_also_a_name() -> None:
    found = user_lookup.resolve("5:7", ("8",), "5:x:0:0::/root:", "7:x:0:\n8:x:0:")
    assert found == (5, 7, (7, 8), "/")


def test_a_commented_group_line_is_ignored() -> None:
    assert user_lookup.resolve("app", (), PASSWD, "# extra:x:30:app").groups == (20,)


def test_a_group_line_may_end_after_the_id() -> None:
    assert user_lookup.resolve("5:g", (), "", "g:x:7").gid == 7


@pytest.mark.parametrize(("user", "extra"), [("ghost", ()), ("app:ghosts", ()), ("0", ("g",)),
                                             ("4294967295", ())])  # fmt: skip
def test_unknown_users_and_groups_are_refused(user: str, extra: tuple[str, ...]) -> None:
    with pytest.raises(user_lookup.UserError):
        user_lookup.resolve(user, extra, PASSWD, GROUP)


def test_capabilities_are_added_and_dropped() -> None:
    assert capabilities.to_bitmask(capabilities.DEFAULT) == 0xA80425FB
    assert capabilities.container_capabilities(("ALL",), ("chown",)) == list(capabilities.NAMES[1:])
    assert capabilities.container_capabilities(("net_admin",), ("ALL",)) == ["CAP_NET_ADMIN"]
    assert "CAP_NET_RAW" not in capabilities.container_capabilities((), ("CAP_NET_RAW",))
    assert "CAP_SYS_TIME" in capabilities.container_capabilities(("sys_time",), ("CAP_SYS_TIME",))
    assert "CAP_CHOWN" not in capabilities.container_capabilities(("ALL", "chown"), ("chown",))
    with pytest.raises(ValueError, match="unknown capability 'fly'"):
        capabilities.container_capabilities(("fly",), ())


@pytest.mark.parametrize("name", ["net.ipv4.conf.eth0/5.tag", "net/ipv4/conf/eth0.5/tag"])
def test_a_sysctl_can_name_an_interface_with_a_dot(name: str) -> None:
    config = BASE | {"linux": {**BASE["linux"], "sysctl": {name: "1"}}}
    assert plan_container(config).sysctls == (("net/ipv4/conf/eth0.5/tag", "1"),)
