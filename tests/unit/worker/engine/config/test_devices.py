"""Tests which devices a container gets, and which can have limits on disks."""

import os
import stat
from types import SimpleNamespace

import pytest

from common.errors import Invalid
from common.model.container import HostConfig, ThrottleDevice
from worker.engine.config import devices


def test_only_whole_disks_can_have_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """For a partition, the kernel says that there is no such device."""
    files = {"/dev/sda": (8, 0), "/dev/sda1": (8, 1), "/sys/dev/block/8:1/partition": (0, 0)}

    def fake_stat(path: str) -> SimpleNamespace:
        if path not in files:
            raise FileNotFoundError(path)
        return SimpleNamespace(st_mode=stat.S_IFBLK, st_rdev=os.makedev(*files[path]))

    def limited(path: str) -> HostConfig:
        return HostConfig(blkio_device_read_bps=(ThrottleDevice(path=path, rate=5),))

    monkeypatch.setattr(os, "stat", fake_stat)
    found = devices.block_io_limits(limited("/dev/sda"))
    assert found == {"throttleReadBpsDevice": [{"major": 8, "minor": 0, "rate": 5}]}
    with pytest.raises(Invalid, match="/dev/sda1 is a partition"):
        devices.block_io_limits(limited("/dev/sda1"))


def test_a_device_that_is_just_removed_does_not_prevent_a_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A privileged container gets all devices, and udev can remove one at any time."""
    real = devices._node

    def node(source: str, target: str, access: str) -> devices.DeviceNode:
        if source == "/dev/zero":
            raise FileNotFoundError(source)
        return real(source, target, access)

    monkeypatch.setattr(devices, "_node", node)
    paths = {found.path for found in devices.resolve_devices(HostConfig(privileged=True)).nodes}
    assert "/dev/null" in paths
    assert "/dev/zero" not in paths
