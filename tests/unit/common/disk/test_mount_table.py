"""Tests the reader of the kernel's list of mounts."""

import os

import pytest

from common.disk.mount_table import find_containing_mount, parse_mountinfo, read_mounts

TABLE = (
    "1 0 8:1 / / rw - ext4 /dev/a rw\n"
    "2 1 0:5 / /mnt/with\\040space rw shared:3 master:1 - tmpfs none rw\n"
    "3 1 0:6 / /mnt rw shared:9 - tmpfs none rw\n"
    "4 1 0:7 / /mnt rw - xfs none rw\n"
    "5 1 0:8 / /srv/Büro rw shared:7 - btrfs /dev/my\\040disk rw\n"
).encode()


@pytest.mark.parametrize(
    ("path", "kind", "propagation"),
    [
        ("/home", "ext4", set()),
        ("/mnt/with space/x", "tmpfs", {"shared", "master"}),
        ("/mnt/with spaces", "xfs", set()),  # the later mount at /mnt hides the earlier one
        ("/mntx", "ext4", set()),
        ("/srv/Büro", "btrfs", {"shared"}),
    ],
)
def test_a_path_belongs_to_the_innermost_mount_above_it(path, kind, propagation):
    mount = find_containing_mount(path, parse_mountinfo(TABLE))
    assert (mount.kind, mount.propagation) == (kind, propagation)


@pytest.mark.parametrize("name", [b"B\xfcro", b"a\rb", b"a\x0bb", b"a\x1cb", "a\u2028b".encode()])
def test_paths_of_mounts_can_contain_any_bytes(name):
    mounts = parse_mountinfo(b"1 0 8:1 / /srv/%s rw - ext4 /dev/a rw\n" % name)
    assert [os.fsencode(mount.point) for mount in mounts] == [b"/srv/" + name]


def test_the_mounts_of_this_machine_can_be_read():
    assert "/proc" in {mount.point for mount in read_mounts()}
