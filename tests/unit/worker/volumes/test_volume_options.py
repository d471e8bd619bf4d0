"""Tests the options of local volumes."""

import pytest

from common.errors import Invalid, NotSupported
from worker.runtime import syscalls as sc
from worker.volumes.local_driver_options import MountSpec, parse_mount_spec, with_server_address


@pytest.mark.parametrize(
    ("options", "expect"),
    [
        ({}, None),
        (
            {"type": "tmpfs", "device": "tmpfs", "o": "size=100m,uid=1000,noexec"},
            MountSpec(
                type="tmpfs",
                device="tmpfs",
                attributes=sc.MOUNT_ATTR_NOEXEC,
                data=(("size", "100m"), ("uid", "1000")),
            ),
        ),
        (
            {"type": "none", "device": "/srv//data/", "o": "bind,ro"},
            MountSpec(type="bind", device="/srv/data", attributes=sc.MOUNT_ATTR_RDONLY),
        ),
        (
            {"type": "none", "device": "/srv", "o": "rbind,rw"},
            MountSpec(type="bind", device="/srv", recursive=True),
        ),
        (
            {"type": "none", "device": "/srv", "o": "bind,noatime,async,nofail"},
            MountSpec(type="bind", device="/srv", attributes=sc.MOUNT_ATTR_NOATIME),
        ),
        (
            {"type": "nfs", "device": ":/srv", "o": "addr=nas,ro,soft"},
            MountSpec(
                type="nfs",
                device=":/srv",
                attributes=sc.MOUNT_ATTR_RDONLY,
                data=(("addr", "nas"), ("soft", None), ("ro", None)),
            ),
        ),
    ],
)
def test_volume_options_select_the_mounted_file_system(
    options: dict[str, str], expect: MountSpec | None
) -> None:
    assert parse_mount_spec(options) == expect


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"type": "tmpfs"}, "missing required option: 'device'"),
        ({"device": "/srv"}, "missing required option: 'type'"),
        ({"o": "bind"}, "missing required option: 'type'"),
        ({"Type": "tmpfs"}, "invalid option: 'Type'"),
        ({"type": "none", "device": "/srv"}, "needs o=bind"),
        ({"type": "none", "device": "srv", "o": "bind"}, "absolute path"),
        ({"type": "none", "device": "/srv", "o": "bind,size=3"}, "no option 'size=3'"),
        ({"type": "../x", "device": "d"}, "not the name of a file system"),
        ({"type": "tmpfs", "device": "x" * 256}, "longer than 255"),
        ({"type": "tmpfs", "device": "a\nb"}, "more than one line"),
    ],
)
def test_invalid_volume_options_are_refused(options: dict[str, str], text: str) -> None:
    with pytest.raises(Invalid, match=text):
        parse_mount_spec(options)


def test_volume_quotas_are_refused() -> None:
    with pytest.raises(NotSupported, match="size"):
        parse_mount_spec({"size": "10m"})


def test_only_network_file_systems_have_a_server_address() -> None:
    nfs = parse_mount_spec({"type": "nfs", "device": ":/srv", "o": "nfsvers=4,addr=nas"})
    assert nfs is not None
    assert (nfs.server_address, nfs.is_remote, nfs.is_quick_to_mount) == ("nas", True, False)
    assert with_server_address(nfs, "10.0.0.9").data == (("nfsvers", "4"), ("addr", "10.0.0.9"))
    tmpfs = parse_mount_spec({"type": "tmpfs", "device": "tmpfs"})
    assert tmpfs is not None
    assert (tmpfs.server_address, tmpfs.is_remote, tmpfs.is_quick_to_mount) == ("", False, True)


@pytest.mark.parametrize(
    ("options", "here"),
    [
        ({"type": "ceph", "device": "192.0.2.1:/data"}, False),
        ({"type": "nfs", "device": "192.0.2.1:/data"}, False),
        ({"type": "tmpfs", "device": "tmpfs"}, False),
        ({"type": "ext4", "device": "/dev/sdb1"}, True),
        ({"type": "none", "device": "/srv", "o": "bind"}, True),
    ],
)
def test_files_on_a_server_or_in_memory_do_not_stay_on_the_node(
    options: dict[str, str], here: bool
) -> None:
    found = parse_mount_spec(options)
    assert found is not None
    assert found.is_stored_locally is here


@pytest.mark.parametrize(
    ("device", "more", "server"),
    [
        ("//nas.lan/share", "", "nas.lan"),
        ("\\\\nas\\share", "", "nas"),
        ("//nas.lan/share", ",addr=other", "other"),
        ("//nas.lan/share", ",ip=10.0.0.1", ""),
    ],
)
def test_a_share_names_its_server_and_its_password_may_have_commas(
    device: str, more: str, server: str
) -> None:
    share = parse_mount_spec(
        {"type": "cifs", "device": device, "o": f"user=u,,password=a,,b,,,vers=3{more}"}
    )
    assert share is not None
    assert share.server_address == server
    assert share.data[:3] == (("user", "u"), ("password", "a,b,"), ("vers", "3"))
    assert with_server_address(share, "10.0.0.9").data[-1] == ("addr", "10.0.0.9")
